"""Kafka clients get the same leader epoch from every node of a mixed cluster."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.compat.builds import with_release
from tests.support.kafka.nodes import KafkaNodes, connect, http
from tests.support.nodes.cluster import until_both_replicate
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]

_ROOT = Path(__file__).resolve().parents[2]


def _leader_epoch(node):
    with connect(node) as wire:
        [partition] = until(lambda: wire.metadata("t", version=8).topics[0].partitions)
    return partition.leader_epoch


@with_release("0.2.0")
def test_metadata_has_no_leader_epoch_until_every_node_reports_one(release, tmp_path):
    """An epoch that alternates with -1 can make librdkafka discard records that it has fetched."""
    with closing(KafkaNodes(tmp_path)) as nodes:
        old = nodes.make("old")
        old.root = release
        old.start()
        new = nodes.start("new", old)
        until_both_replicate((new, old))
        http(new, "PUT", "/v1/topics/t", json={})
        assert (_leader_epoch(old), _leader_epoch(new)) == (-1, -1)

        assert old.stop() == 0
        old.root = _ROOT
        old.start()
        until(lambda: _leader_epoch(old) == _leader_epoch(new) > 0)
