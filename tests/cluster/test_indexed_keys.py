"""Idempotency keys that are only on disk deduplicate across forwarding, snapshots and failover."""

import pytest

from tests.support.api.calls import call, payloads
from tests.support.api.keyed_publishes import FORMATS, as_duplicates
from tests.support.api.tiers import metric
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

KEYS = [f"key-{number}" for number in range(40)]


@pytest.mark.parametrize("storage", ["disk", "memory"])
def test_retries_get_their_receipts_from_any_node(nodes, storage):
    settings = {"SPRAWL_STORAGE_TYPE": storage, "SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "2"}
    cluster = start_sharded(nodes, 3, **settings)
    for topic in FORMATS:
        call(cluster[0], "PUT", f"topics/{topic}", partitions=4)
    first = {topic: publish(cluster[0], topic, KEYS) for topic, publish in FORMATS.items()}

    def retry_through(node):
        for topic, publish in FORMATS.items():
            assert publish(node, topic, KEYS) == as_duplicates(first[topic]), (node.name, topic)

    def has_looked_up_keys(node):
        retry_through(node)
        return metric(node, "sprawl_dedup_lookups_total") > 0

    until(lambda: has_looked_up_keys(cluster[1]))
    cluster.append(nodes.make("n3", cluster[0], **settings))
    cluster[3].spawn()
    until_settled(cluster)
    until(lambda: has_looked_up_keys(cluster[3]))

    lost = cluster.pop(1)
    lost.kill()
    for node in cluster:
        until(
            lambda node=node: not {row["leader"] for row in slot_rows(node)} & {lost.name, None, ""}
        )
    for node in cluster:
        retry_through(node)
    for topic in FORMATS:
        assert sorted(payloads(cluster[0], topic)) == sorted(KEYS)
