"""Every public name of the release still exists."""

from contextlib import closing

from tests.cluster.conftest import Nodes
from tests.compat.cases import FROZEN
from tests.compat.http_names import http_names
from tests.compat.python_names import python_names


def _assert_present(file, current):
    missing = sorted(set((FROZEN / file).read_text().splitlines()) - set(current))
    assert not missing, "\n".join(["removed or changed since the release:", *missing])


def test_error_codes_settings_commands_and_client_signatures():
    _assert_present("python-names.txt", python_names(implied=True))


def test_routes_fields_and_metrics(tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        _assert_present("http-names.txt", http_names(nodes.start("n0")))
