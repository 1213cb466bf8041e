"""Large requests do not stop a node that has a memory limit."""

import json
import re
import select
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from sprawl.limits import ACTIVE_REQUEST_BYTES_MAX, GIB, KIB, MIB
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
    with ExitStack() as stack:
        for _ in range(100):
            if protocol == "http":
                wire = stack.enter_context(Wire(node.port))
                assert exchange(wire, request("POST", MESSAGES, bytes(64 * KIB))).status == 201
                start = request("POST", MESSAGES, Content_Length=str(BODY_BYTES))
            else:
                wire = stack.enter_context(kafka_wire(node))
                start = BODY_BYTES.to_bytes(4) + bytes(128 * KIB)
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
            wire.socket.sendall(MIB.to_bytes(4) + fetch[4:].ljust(MIB, b"\0"))
        assert select.select([wire.socket for wire in wires], [], [], 60)[0]
        store(cluster[0], "t", "1")
        assert not any(wire.is_closed() for wire in wires)
