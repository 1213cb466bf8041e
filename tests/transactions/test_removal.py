"""A purge stops at an open transaction, and a TTL that ends in one is reported."""

from datetime import timedelta

import httpx
import pytest

from tests.support.api.calls import ask, call, payloads, store
from tests.support.api.queues import Queue
from tests.support.cloud.transactions import PARTITIONS, nodes, start, start_producer
from tests.support.kafka.nodes import connect
from tests.support.polling import until

__all__ = ["nodes"]

_DELETE_RECORDS = 21


def purge(node, **params):
    url = f"{node.url}/v1/topics/orders:purge"
    return httpx.post(url, params=params, timeout=60).raise_for_status()


def delete_all_records(node):
    """Return the log start offset of each partition."""
    ends = [{"partition_index": number, "offset": -1} for number in PARTITIONS]
    request = {"topics": [{"name": "orders", "partitions": ends}], "timeout": timedelta(seconds=30)}
    with connect(node) as wire:
        results = wire.call(_DELETE_RECORDS, 2, request).topics[0].partitions
    assert not any(one.error_code for one in results)
    return [one.low_watermark for one in results]


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_a_purge_stops_at_an_open_transaction(nodes, size):
    cluster = start(nodes, size)
    node, producer = cluster[-1], start_producer(cluster, 2)
    for number in PARTITIONS:
        store(node, "orders", "old", params={"partition": number})
        assert not producer.send("orders", "first", number)
    assert delete_all_records(node) == [1] * len(PARTITIONS)
    for response in (purge(node, dry_run="true"), purge(node)):
        assert response.headers["sprawl-warning"].count("open transaction") == 1
    assert not producer.send("orders", "last")
    assert not producer.commit()
    until(lambda: sorted(payloads(node, "orders")) == ["first"] * len(PARTITIONS) + ["last"])

    assert not producer.send("orders", "committed")
    assert not producer.commit()
    assert "open transaction" not in purge(node).headers["sprawl-warning"]
    assert payloads(node, "orders") == []


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_a_record_that_expires_before_its_commit_counts_as_lost(nodes, size):
    cluster = start(nodes, size)
    node, producer = cluster[-1], start_producer(cluster, 2)
    call(node, "PUT", "topics/brief", ttl_s=3)
    queue = Queue(node, "worker", topics=["brief"])
    assert not producer.send("brief", "expires")
    until(lambda: not ask(node, "/v1/topics/brief")["messages"])
    assert not producer.send("brief", "last")
    assert not producer.commit()
    (message,) = queue.take(1)
    assert message["payload"] == "last"
    queue.respond("ack", [message])
    until(lambda: queue.stat("lost") == 1)
    until(lambda: (queue.stat("diagnosis") or {}).get("code") == "messages_lost")
