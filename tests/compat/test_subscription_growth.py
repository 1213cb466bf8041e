"""Subscription progress that the release kept in slot 0 survives growth into a sharded cluster."""

import json
import tarfile
from contextlib import closing

import pytest

from tests.cluster.conftest import Nodes, until
from tests.cluster.sharded import make_node, until_settled
from tests.compat.cases import CASES, call, pull
from tests.compat.test_frozen_data import _spawn


@pytest.mark.long
def test_unprefixed_progress_reaches_the_partition_leaders(tmp_path):
    (case,) = (one for one in CASES if one.name == "1-clean-format-3")
    with tarfile.open(case.archive) as archive:
        archive.extractall(tmp_path, filter="data")
    expected = json.loads((tmp_path / "expected.json").read_text())
    ids = {message["id"] for messages in expected["messages"].values() for message in messages}
    pending = sorted(ids - set(expected["acked"]))
    with closing(Nodes(tmp_path)) as nodes:
        first = make_node(nodes, "n0", **case.settings(tmp_path))
        _spawn([first])
        until(first.is_ready)
        for number in range(1, 5):
            make_node(nodes, f"n{number}", first, **case.settings(tmp_path)).spawn()
        until_settled(nodes.all)
        last = nodes.all[-1]
        assert sorted(message["id"] for message in pull(last, len(pending))) == pending
        assert not call(last, "POST", "/v1/subscriptions/work:pull", {"wait_s": 0})["messages"]
        assert not call(last, "POST", "/v1/cluster:upgrade")["changed"]
