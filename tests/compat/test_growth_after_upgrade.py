"""A released deployment survives kills during its first start and while it grows to five nodes."""

import signal
from contextlib import closing

import pytest

from tests.compat.cases import CASES, pull
from tests.compat.deployment import assert_readable, pending_ids, unpack
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import SETTLE_S, until_settled
from tests.support.polling import until

_NAMES = ("1-mid-upload", "2-killed-format-4", "3-cloud")


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "case", [pytest.param(case, id=case.name) for case in CASES if case.name in _NAMES]
)
def test_released_data_is_sharded_despite_kills(case, tmp_path):
    expected = unpack(case.archive, tmp_path)
    for path, response in expected["responses"].items():
        if path.startswith("/v1/topics/"):
            response["config"]["replicas"] = 3
    with closing(Nodes(tmp_path)) as cluster:
        nodes = [cluster.make(f"n{at}", **case.settings(tmp_path)) for at in range(5)]
        old, new = nodes[: case.nodes], nodes[case.nodes :]
        seeds = ",".join(f"127.0.0.1:{node.bind_port}" for node in nodes)
        for node in nodes:
            node.program = "isolated"
            node.settings["SPRAWL_CLUSTER_SEEDS"] = seeds
        if case.nodes == 1:
            # It has no recorded peers, and would wait for its seeds.
            old[0].program = "sprawl"
            del old[0].settings["SPRAWL_CLUSTER_SEEDS"]
        for node in old:
            # A node adopts data written under another port only from a subdirectory named for its own.
            data = node.directory.rename(node.directory.with_suffix(".frozen"))
            node.directory.mkdir()
            data.rename(node.directory / str(node.bind_port))
            node.spawn()
        until(lambda: any(node.is_ready() for node in old))
        for node in old:
            node.kill()

        if case.nodes > 1:
            old[0].settings["COMPAT_KILL_AT"] = "filter_index"
        for node in old:
            node.spawn()
        for node in old:
            until(node.is_ready)
        for node in new:
            node.spawn()
        if case.nodes > 1:
            assert old[0].wait(SETTLE_S) == -signal.SIGKILL
            del old[0].settings["COMPAT_KILL_AT"]
            old[0].spawn()
        until_settled(nodes)

        # The new replicas must serve everything without the node that had it first.
        old[0].kill()
        assert_readable(new[-1], expected)
        pending = pending_ids(expected)
        assert sorted(message["id"] for message in pull(new[-1], len(pending))) == pending
        assert not [node.name for node in nodes if "Traceback" in node.log.read_text()]
