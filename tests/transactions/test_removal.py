"""A purge stops at an open transaction, and a TTL that ends in one aborts it."""

from datetime import timedelta

import httpx
import pytest

from tests.support.api.calls import call, payloads, store
from tests.support.cloud.transactions import PARTITIONS, nodes, start, start_producer
from tests.support.kafka.nodes import connect
from tests.support.polling import until

__all__ = ["nodes"]

_DELETE_RECORDS = 21
_INVALID_TXN_STATE = 48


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
def test_a_transaction_whose_first_record_has_expired_cannot_commit(nodes, size):
    cluster = start(nodes, size)
    node, producer = cluster[-1], start_producer(cluster, 2)
    for topic in ("brief", "timer"):
        call(node, "PUT", f"topics/{topic}", ttl_s=3)

    def outlast_the_ttl():
        store(node, "timer", "timer")
        until(lambda: not payloads(node, "timer"))

    # The TTL counts from the first write to its topic.
    assert not producer.send("orders", "early")
    outlast_the_ttl()
    assert not producer.send("brief", "in time")
    assert not producer.commit()

    assert not producer.send("brief", "expires")
    outlast_the_ttl()
    assert not producer.send("brief", "last")
    assert not producer.send("orders", "last")
    assert producer.commit() == _INVALID_TXN_STATE
    store(node, "orders", "after", params={"partition": 0})
    until(lambda: sorted(payloads(node, "orders")) == ["after", "early"])
    assert payloads(node, "brief") == []
