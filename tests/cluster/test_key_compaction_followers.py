"""A full compaction of the bucket completes only when the followers use its result."""

import pytest

from tests.support.api.backlogs import Broker, jobs_of
from tests.support.api.backups import move_to, sprawlctl
from tests.support.api.calls import ask, call
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.sharded import leader_first, partition_row, start_sharded

pytestmark = [pytest.mark.long, pytest.mark.no_failover]


def segment_bytes(node):
    (cloud,) = (row for row in ask(node, "/v1/tiers")["tiers"] if row["tier"] == "cloud")
    return cloud["live_bytes"] + cloud["reclaimable_bytes"]


def test_every_replica_uses_the_rewritten_segment(nodes, tmp_path):
    cluster = leader_first(start_sharded(nodes, 4, **settings_of(tmp_path / "objects")), "t")
    leader = cluster[0]
    call(leader, "PUT", "topics/t", cleanup_policy="compact")
    Broker(leader, "t", "t", leader.kill).publish(jobs_of(["k"], 5))
    move_to("cloud", leader, "t")
    sprawlctl("tier", "compact", "-n", leader.url)
    replicas = partition_row(leader, "t")["replicas"]
    after = [segment_bytes(node) for node in cluster if node.name in replicas]
    assert after == [after[0]] * 3
    assert after[0] > 0
    assert rows_of(tmp_path / "objects", "select count(*) from messages") == [(1,)]
