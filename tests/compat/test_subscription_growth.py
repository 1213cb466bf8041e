"""Subscription progress that the release kept in slot 0 survives growth into a sharded cluster."""

from contextlib import closing

import pytest

from tests.compat.cases import CASES, call, pull
from tests.compat.deployment import pending_ids, spawn, unpack
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until


@pytest.mark.long
def test_unprefixed_progress_reaches_the_partition_leaders(tmp_path):
    (case,) = (one for one in CASES if one.name == "1-clean-format-3")
    expected = unpack(case.archive, tmp_path)
    pending = pending_ids(expected)
    with closing(Nodes(tmp_path)) as nodes:
        first = nodes.make("n0", **case.settings(tmp_path))
        spawn([first])
        until(first.is_ready)
        for number in range(1, 5):
            nodes.make(f"n{number}", first, **case.settings(tmp_path)).spawn()
        until_settled(nodes.all)
        last = nodes.all[-1]
        assert sorted(message["id"] for message in pull(last, len(pending))) == pending
        assert not call(last, "POST", "/v1/subscriptions/work:pull", {"wait_s": 0})["messages"]
