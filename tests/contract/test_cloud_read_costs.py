"""Every kind of consumer reads a backlog that is larger than the cache with one download."""

import json
import random
from itertools import islice

import httpx
import pytest

from sprawl._native import encode_batch
from sprawl.limits import COLD_CACHE_BYTES, KIB, MIB
from tests.support.api.tiers import metric, put
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.kafka.nodes import kcat
from tests.support.kafka.wire import Wire
from tests.support.ports import free_port

PARTITIONS, RECORDS, VALUE_BYTES = 64, 48, 64 * KIB
COUNT = PARTITIONS * RECORDS


def fetch(node):
    return [tuple(map(int, line.split())) for line in kcat(node, "-Ce", "-tt", "-f%p %o\n")]


def stream(node):
    url = f"{node.url}/v1/topics/t/messages?from=earliest"
    with httpx.stream("GET", url, headers={"Accept": "application/x-ndjson"}, timeout=60) as lines:
        messages = (one for one in map(json.loads, lines.iter_lines()) if "offset" in one)
        return [(one["partition"], one["offset"]) for one in islice(messages, COUNT)]


def pull(node):
    config = {"topics": ["t"], "from": "earliest"}
    httpx.put(f"{node.url}/v1/subscriptions/s", json=config, timeout=60).raise_for_status()
    found = []
    with httpx.Client(base_url=f"{node.url}/v1", timeout=60) as http:
        while len(found) < COUNT:
            messages = http.post("/subscriptions/s:pull", json={"wait_s": 20}).json()["messages"]
            assert messages
            http.post("/subscriptions/s:ack", json={"ack_ids": [one["ack_id"] for one in messages]})
            found += [(one["partition"], one["offset"]) for one in messages]
    return found


@pytest.mark.long
@pytest.mark.needs("kcat")
def test_a_consumer_finishes_a_row_group_before_it_rotates(start, tmp_path):
    size, port = COUNT * VALUE_BYTES, free_port()
    assert size > COLD_CACHE_BYTES
    node = start(**settings_of(f"file://{tmp_path}/objects", "bucket"), SPRAWL_KAFKA_PORT=str(port))
    put(node, "t", partitions=PARTITIONS)
    with Wire(port) as wire:
        for partition in sorted([*range(PARTITIONS)] * (RECORDS // 8)):
            records = [(None, random.randbytes(VALUE_BYTES), None, 0) for _ in range(8)]
            assert wire.produce("t", encode_batch(records), partition).error_code == 0
    to_cloud(node, "t")
    for consume in (fetch, stream, pull):
        node.stop()
        node.start()
        assert sorted(consume(node)) == [divmod(at, RECORDS) for at in range(COUNT)]
        assert size <= metric(node, "sprawl_cloud_fetched_bytes_total") < 1.3 * size, consume
        assert metric(node, "sprawl_cloud_reads_total") < 3 * size / MIB, consume
