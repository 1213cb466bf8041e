"""Large requests do not stop a node that has a memory limit."""

import json
import re
import select
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from threading import Barrier

import psutil
import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import (
    ACTIVE_REQUEST_BYTES_MAX,
    BUFFERED_BYTES_MAX,
    GIB,
    KAFKA_REQUEST_BYTES_MAX,
    KIB,
    MIB,
)
from sprawl.testing.ports import reserve_port
from tests.support.api.calls import call, store
from tests.support.api.raw_http import Wire, exchange, json_of, request
from tests.support.api.tiers import metric
from tests.support.kafka import wire as kafka
from tests.support.nodes.sharded import leader_first, until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.no_failover]

MESSAGES = "/v1/topics/t/messages"
BODY_BYTES = 16_000_000


@pytest.fixture(params=[1, 4])
def cluster(nodes, request):
    """Nodes that can allocate 1 GiB each. The first leads topic t."""
    with ExitStack() as stack:
        for number in range(request.param):
            port = str(reserve_port(stack))
            node = nodes.make(f"n{number}", *nodes.all[:1], SPRAWL_KAFKA_PORT=port)
            node.may_fork = False
            node.start()
            psutil.Process(node.pid).rlimit(psutil.RLIMIT_DATA, (GIB, GIB))
        if request.param > 1:
            until_settled(nodes.all)
        store(nodes.all[0], "t", "0")
        yield leader_first(nodes.all, "t") if request.param > 1 else nodes.all


def kafka_wire(node):
    return kafka.Wire(int(node.settings["SPRAWL_KAFKA_PORT"]))


def peak_rss_bytes(node):
    status = Path(f"/proc/{node.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * KIB


@pytest.mark.parametrize("protocol", ["http", "kafka"])
def test_declared_sizes_use_little_memory_and_exclude_no_other_client(cluster, protocol):
    node, sent_bytes = cluster[-1], 0
    produce = kafka.frame(kafka.PRODUCE, 8, kafka.produce_request("t", bytes(BODY_BYTES)))
    with ExitStack() as stack:
        for _ in range(100):
            if protocol == "http":
                wire = stack.enter_context(Wire(node.port))
                assert exchange(wire, request("POST", MESSAGES, bytes(64 * KIB))).status == 201
                start = request("POST", MESSAGES, Content_Length=str(BODY_BYTES))
            else:
                wire = stack.enter_context(kafka_wire(node))
                start = produce[: 128 * KIB]
            wire.socket.sendall(start)
            sent_bytes += len(start)
        until(lambda: metric(node, "sprawl_buffered_bytes") >= sent_bytes / 2)
        with Wire(node.port) as other:
            assert exchange(other, request("POST", MESSAGES, bytes(8 * MIB))).status == 201
        with kafka_wire(cluster[0]) as producer:
            assert not producer.produce("t", kafka.batch(bytes(8 * MIB))).error_code


def test_large_transactions_need_a_small_multiple_of_their_size(cluster):
    # One such character makes a Python string use four bytes for each of the others.
    payload = "\N{GRINNING FACE}".ljust(BODY_BYTES // 100, "x")
    document = {"messages": [{"topic": "t", "payload": payload}] * 100}
    data = request("POST", "/v1/transactions", json.dumps(document, ensure_ascii=False).encode())

    def commit():
        with Wire(cluster[-1].port) as wire:
            response = exchange(wire, data)
        assert response.status in {201, 429, 503}, response.body
        return response.status == 201 and json_of(response)["results"]

    before = list(map(peak_rss_bytes, cluster))
    with ThreadPoolExecutor(4) as pool:
        receipts = list(pool.map(until, [commit] * 4))
    growth = [peak_rss_bytes(node) - old for node, old in zip(cluster, before, strict=True)]
    # This includes the copies in the memory tier and on the peer links.
    assert max(growth) < (4 if len(cluster) == 1 else 6) * 4 * BODY_BYTES
    for results in receipts:
        assert (
            call(cluster[-1], "GET", f"messages/{results[-1]['id']}").json()["payload"] == payload
        )


def test_large_fetches_beyond_the_budget_are_not_disconnected(cluster):
    fetch = kafka.frame(kafka.FETCH, 11, kafka.fetch_request("t", 1, wait_s=300))
    with ExitStack() as stack:
        count = ACTIVE_REQUEST_BYTES_MAX // MIB + 1
        wires = [stack.enter_context(kafka_wire(cluster[0])) for _ in range(count)]
        for wire in wires:
            wire.socket.sendall(kafka.padded(fetch, MIB))
        assert select.select([wire.socket for wire in wires], [], [], 60)[0]
        store(cluster[0], "t", "1")
        assert not any(wire.is_closed() for wire in wires)


@pytest.mark.parametrize(
    ("producers", "batches", "batch_mib"),
    [(6, KAFKA_REQUEST_BYTES_MAX // MIB, 1), (12, 2, 16), (200, 1, 1)],
    ids=["large requests", "large batches", "many producers"],
)
def test_concurrent_kafka_producers_stay_within_the_budget(cluster, producers, batches, batch_mib):
    records = kafka.batch(*[bytes(MIB - KIB)] * batch_mib)

    @cache
    def request_of(count):
        return kafka.frame(kafka.PRODUCE, 9, kafka.produce_batches("t", [(0, records)] * count))

    def produce():
        offsets = []
        with kafka_wire(cluster[0]) as wire:
            start.wait()
            while count := batches - len(offsets):
                wire.socket.sendall(request_of(count))
                response = wire.receive(kafka.PRODUCE, 9, 0)
                # A slow disk rejects batches after five seconds.
                assert kafka.error_codes(response) <= {ErrorCode.not_enough_replicas}
                results = response.responses[0].partition_responses
                offsets += [one.base_offset for one in results if not one.error_code]
        return offsets

    request_of(batches)
    start = Barrier(producers, timeout=60)
    with ThreadPoolExecutor(producers) as pool:
        futures = [pool.submit(produce) for _ in range(producers)]
        while wait(futures, 0.1).not_done:
            assert metric(cluster[0], "sprawl_buffered_bytes") <= BUFFERED_BYTES_MAX
    offsets = sorted(offset for future in futures for offset in future.result())
    assert offsets == list(range(1, 1 + producers * batches * batch_mib, batch_mib))
    until(lambda: not any(metric(node, "sprawl_buffered_bytes") for node in cluster))
