"""The contexts that the ``sprawlctl`` of earlier releases saved still work."""

import json
from contextlib import closing

import pytest

from tests.compat.cases import FROZEN
from tests.compat.deployment import assert_matches, unpack
from tests.support.nodes.cluster import Nodes


@pytest.fixture(params=["0.3.0", "0.5.0", "0.6.0", "0.7.0"])
def expected(request, tmp_path):
    """Unpack the contexts into the configuration directory of the ``sprawlctl`` fixture."""
    return unpack(FROZEN / request.param / "contexts.tar.xz", tmp_path)


def test_contexts_keep_their_fields_and_the_selection(expected, sprawlctl):
    for arguments, name in (((), "prod"), (("local",), "local")):
        status, out, err = sprawlctl("context", "show", *arguments, "-o", "json")
        assert (status, err) == (0, "")
        assert_matches(json.loads(out), expected[name], name)


@pytest.mark.usefixtures("expected")
def test_saved_token_authenticates(sprawlctl, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.start("n0", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))
        publish = ("pub", "orders", "paid", "-n", node.url)
        assert sprawlctl(*publish).status != 0
        result = sprawlctl(*publish, "--context", "local")
        assert result.status == 0, result.err
