"""Slow clients time out without affecting other clients.

The default is 200 clients. Set ``SPRAWL_TEST_SLOW_CLIENTS=2000`` to test the guaranteed number.
"""

import contextlib
import os
import resource
import select
import time
from itertools import islice
from urllib.request import urlopen

import pytest

from sprawl.limits import BODY_IDLE_TIMEOUT_S, HEAD_TIMEOUT_S, WRITE_BUFFER_BYTES_MAX
from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_socket import Wire

CLIENTS = int(os.environ.get("SPRAWL_TEST_SLOW_CLIENTS", "200"))
CLOSED_S_MAX = 60
"""The node's 15 s timeout plus a margin for a busy machine."""
TRICKLE_INTERVAL_S = 1.0
HEAD = b"GET /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\nX-Slow: " + b"x" * 1000
BODY = (
    b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\nContent-Length: 100000\r\n\r\n"
    + b"x" * 1000
)
READ = (
    b"GET /v1/topics/full/messages?max_bytes=%d&limit=10000 HTTP/1.1\r\nHost: node\r\n"
    b"Connection: close\r\n\r\n" % (2 * WRITE_BUFFER_BYTES_MAX)
)


class SlowClient:
    """A client that sends or reads one byte at a time and records how it was disconnected."""

    def __init__(self, wire: Wire, first: bytes, drops: bytes) -> None:
        self.socket = wire.socket
        self.drops = iter(drops)
        self.is_open = self.sends = bool(drops)
        assert wire.send(first)

    def trickle(self) -> None:
        """Transfer one more byte."""
        try:
            if not self.sends:
                self.socket.recv(1)
            elif self.is_open:
                self.socket.sendall(bytes(islice(self.drops, 1)))
        except ConnectionResetError, BrokenPipeError:
            self.is_open = False

    def check_closed(self) -> None:
        """Check for a final response or EOF."""
        try:
            self.is_open = bool(self.socket.recv(4096))
        except ConnectionResetError:
            self.is_open = False


def connections(node: RunningNode) -> int:
    """Return the node's open connection count, including this request's connection."""
    with urlopen(f"http://127.0.0.1:{node.health_port}/metrics", timeout=60) as response:
        return int(response.read().split(b"\nsprawl_connections ")[1].split()[0])


def publish_s(wire: Wire) -> float:
    """Return a healthy client's publish latency in seconds."""
    started = time.perf_counter()
    wire.send(b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\nContent-Length: 1\r\n\r\nx")
    response = wire.answer()
    assert response is not None and response.status == 201
    return time.perf_counter() - started


@pytest.mark.long
def test_slow_clients_time_out_without_affecting_others(start_node: StartNode) -> None:
    needed = CLIENTS + 200
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(needed, hard), hard))
    node = start_node(SPRAWL_CONNECTIONS_PER_ADDRESS_MAX=str(needed))
    node.fill("full", 2_000, "x" * 1000)
    with contextlib.ExitStack() as stack:
        well = stack.enter_context(Wire(node.port))
        publish_s(well)
        started = time.monotonic()
        slow = []
        for number in range(CLIENTS):
            wire = stack.enter_context(Wire(node.port, receive_bytes=4096))
            first, drops = ((HEAD, b"x" * 99), (BODY, b"x" * 99), (READ, b""))[number % 3]
            slow.append(SlowClient(wire, first, drops))
        deadline = time.monotonic() + CLOSED_S_MAX
        waits, next_drop, last_s = [], 0.0, 0.0
        # Buffered data hides EOF from a slow reader, so also check the node's count.
        while (open_ := [each for each in slow if each.is_open]) or connections(node) > 2:
            assert time.monotonic() < deadline, f"{connections(node)} clients are still connected"
            waits.append(publish_s(well))
            if time.monotonic() >= next_drop:
                next_drop = time.monotonic() + TRICKLE_INTERVAL_S
                for client in slow:
                    client.trickle()
            poll = select.poll()
            by_number = {client.socket.fileno(): client for client in open_}
            for descriptor in by_number:
                poll.register(descriptor, select.POLLIN)
            for descriptor, _ in poll.poll(20):
                by_number[descriptor].check_closed()
            last_s = time.monotonic() - started
        assert last_s > BODY_IDLE_TIMEOUT_S - 2, "slow clients were closed before their timeout"
        assert max(waits) < HEAD_TIMEOUT_S, "slow clients delayed a healthy client"


def test_pipelined_body_gets_its_own_timeout(start_node: StartNode) -> None:
    head = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: node\r\nContent-Length: %d\r\n\r\n"
    node = start_node()
    with Wire(node.port) as wire, Wire(node.port) as other:
        assert wire.send(head % 30_000 + b"x" * 20_000)
        # These responses show that the node has read everything sent so far.
        publish_s(other)
        publish_s(other)
        assert wire.send(b"x" * 10_000 + head % 2 + b"x")
        first = wire.answer()
        assert first is not None and first.status == 201
        # Long polls and slow requests time out on the same tick.
        other.send(b"GET /v1/topics/t/messages?from=latest&wait=1 HTTP/1.1\r\nHost: node\r\n\r\n")
        waited = other.answer()
        assert waited is not None and waited.status == 200
        assert wire.send(b"x")
        second = wire.answer()
        assert second is not None and second.status == 201
