"""Client disconnects, and node shutdowns or crashes with requests in flight."""

import contextlib
import random
import signal

import pytest

from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_socket import Wire
from tests.support.polling import until

STREAM = b"GET /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nAccept: text/event-stream\r\n\r\n"
WAIT = b"GET /v1/topics/t/messages?from=latest&wait=30 HTTP/1.1\r\nHost: n\r\n\r\n"
COLD = b"GET /metrics HTTP/1.1\r\nHost: n\r\n\r\n"
BODY = b"PUT /v1/topics/u HTTP/1.1\r\nHost: n\r\nContent-Length: 2\r\n\r\n"
PUBLISH = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nContent-Length: 1\r\n\r\nx"
SOCKET = (
    b"GET /v1/topics/t/messages?from=earliest HTTP/1.1\r\nHost: n\r\nUpgrade: websocket\r\n"
    b"Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)
HALF_HEAD = b"GET /health HTTP/1.1\r\nHo"
HALF_BODY = b"POST /v1/topics/t/messages HTTP/1.1\r\nHost: n\r\nContent-Length: 9\r\n\r\nhalf"


def connections(node: RunningNode) -> int:
    """Return the node's open connection count, including this request's connection."""
    with Wire(node.port) as wire:
        wire.send(b"GET /metrics HTTP/1.1\r\nHost: n\r\nAccept: text/plain\r\n\r\n")
        response = wire.answer()
    assert response is not None
    (line,) = [
        line
        for line in response.body.decode().splitlines()
        if line.startswith("sprawl_connections") and not line.startswith("#")
    ]
    return int(float(line.rsplit(" ", 1)[1]))


@pytest.mark.long
@pytest.mark.parametrize("reset", [False, True], ids=["closed", "reset"])
def test_disconnect_at_any_byte_leaks_no_connection(node: RunningNode, reset: bool) -> None:
    """Clients close or reset: half before the response, and half during it."""
    node.fill("t", 2_000, "x" * 200)
    choice = random.Random(7)
    requests = [STREAM, WAIT, COLD * 3, BODY + b"{}", PUBLISH * 5 + STREAM, SOCKET, WAIT + COLD]
    for number in range(300):
        data = requests[number % len(requests)]
        with Wire(node.port) as wire:
            wire.send(data[: choice.randint(1, 2 * len(data))])
            if reset:
                # A zero linger time makes the kernel send RST instead of FIN.
                wire.socket.setsockopt(1, 13, b"\x01\x00\x00\x00\x00\x00\x00\x00")
            if choice.random() < 0.5:
                wire.socket.settimeout(0.02)
                with contextlib.suppress(TimeoutError):
                    wire.exactly(choice.randint(1, 20_000))
    until(lambda: connections(node) <= 1, "all connections close")
    assert node.get("/v1/topics/t/messages?limit=1")["messages"]


def test_long_poll_ends_on_disconnect(node: RunningNode) -> None:
    node.fill("t", 1)
    wires = [Wire(node.port) for _ in range(50)]
    for wire in wires:
        wire.send(WAIT)
    until(lambda: connections(node) >= 51, "50 open polls")
    for wire in wires:
        wire.close()
    until(lambda: connections(node) <= 1, "polls close before their 30 s timeout", timeout_s=25)


def test_long_poll_returns_immediately_on_half_close(node: RunningNode) -> None:
    node.fill("t", 1)
    with Wire(node.port) as wire:
        wire.send(WAIT)
        until(lambda: connections(node) >= 2, "the open poll")
        wire.half_close()
        response = wire.answer()
        assert response is not None and response.status == 200
        assert b'"up_to_date":true' in response.body
        assert wire.rest() == b""


def open_everything(node: RunningNode, stack: contextlib.ExitStack) -> dict[str, Wire]:
    node.fill("t", 100)
    kinds = {
        "idle": b"",
        "stream": STREAM,
        "wait": WAIT,
        "half head": HALF_HEAD,
        "half body": HALF_BODY,
        "kept alive": COLD,
        "half behind whole": PUBLISH + HALF_HEAD,
    }
    wires = {name: stack.enter_context(Wire(node.port)) for name in kinds}
    for name, data in kinds.items():
        wires[name].send(data)
    for name in ("kept alive", "half behind whole"):
        assert wires[name].answer() is not None
    assert wires["stream"].until(b"\n\n")
    until(lambda: connections(node) == len(kinds) + 1, "all connections are open")
    return wires


@pytest.mark.long
def test_shutdown_completes_pending_and_partial_requests_within_drain_timeout(
    start_node: StartNode,
) -> None:
    node = start_node("-drainTimeout=2s")
    with contextlib.ExitStack() as stack:
        wires = open_everything(node, stack)
        node.process.send_signal(signal.SIGTERM)
        for name in ("idle", "kept alive"):
            assert wires[name].rest() == b""
        assert b"event: message" in wires["stream"].rest()
        poll = wires["wait"].answer()
        assert poll is not None and poll.status == 200
        assert wires["wait"].rest() == b""
        # A partially received publish is accepted or rejected, but always gets a response.
        wires["half body"].send(b"body!")
        late = wires["half body"].answer()
        assert late is not None and late.status in (201, 503)
        assert wires["half body"].rest() == b""
        # The two requests with incomplete headers delay shutdown only until the drain timeout.
        until(lambda: node.process.poll() is not None, "exit after the drain timeout")
        # The request timeout, which expires later, would have produced a 408.
        assert wires["half head"].rest() == wires["half behind whole"].rest() == b""
    assert node.process.returncode == 0
    assert " ERROR " not in node.log, node.log


def test_shutdown_without_partial_requests_skips_drain_timeout(start_node: StartNode) -> None:
    node = start_node("-drainTimeout=300s")
    node.fill("t", 10)
    with contextlib.ExitStack() as stack:
        for data in (b"", STREAM, WAIT, STREAM, WAIT, HALF_BODY):
            wire = stack.enter_context(Wire(node.port))
            wire.send(data)
        until(lambda: connections(node) == 7, "all connections are open")
        node.process.send_signal(signal.SIGTERM)
        until(lambda: "draining" in node.log, "the drain")
        wire.send(b"body!")
        response = wire.answer()
        assert response is not None and response.status in (201, 503)
        until(
            lambda: node.process.poll() is not None,
            "exit well before the drain timeout",
            timeout_s=90,
        )
    assert node.process.returncode == 0


def test_shutdown_sends_websocket_close_frame(start_node: StartNode) -> None:
    node = start_node("-drainTimeout=5s")
    node.fill("t", 1)
    with Wire(node.port) as wire:
        wire.send(SOCKET)
        response = wire.answer(has_body=False)
        assert response is not None and response.status == 101
        node.process.send_signal(signal.SIGTERM)
        opcode, length = wire.exactly(2)
        code = int.from_bytes(wire.exactly(length)[:2])
        assert (opcode, code) == (0x88, 1001)
        # The client's half of the closing handshake, masked with zeros.
        wire.send(bytes([0x88, 0x82, 0, 0, 0, 0]) + (1001).to_bytes(2))
        assert wire.rest() == b""
    until(lambda: node.process.poll() is not None, "exit after the closing handshake")
    assert node.process.returncode == 0


def test_publish_outcomes_are_definite_during_shutdown(start_node: StartNode) -> None:
    """A 201 means that the message is stored, and a 503 during shutdown that it is not."""
    node = start_node("-drainTimeout=2s")
    with Wire(node.port) as wire:
        statuses: list[int] = []
        for number in range(5_000):
            if number == 500:
                node.process.send_signal(signal.SIGTERM)
            if not wire.send(PUBLISH):
                break
            response = wire.answer()
            if response is None:
                break
            statuses.append(response.status)
        assert set(statuses) <= {201, 503}
        assert statuses == sorted(statuses)
        assert len(statuses) >= 500
    until(lambda: node.process.poll() is not None, "the node exits")
    assert node.process.returncode == 0


@pytest.mark.long
def test_sigkill_loses_messages_published_with_memory_durability(start_node: StartNode) -> None:
    """The receipt states the durability level, and the next startup reports the loss."""
    node = start_node("-storageType=memory")
    receipt = node.post("/v1/topics/t/messages", b"x")
    assert receipt["durability"]["reached"] == "memory"
    with Wire(node.port) as wire:
        wire.send(STREAM)
        assert wire.until(b"\n\n")
        node.kill()
        wire.rest()
    node.start()
    assert "memory only" in node.log
    assert node.get("/topics")["count"] == 0
    again = node.post("/v1/topics/t/messages", b"y")
    assert again["offset"] == 0
    assert again["id"] != receipt["id"]
    assert node.stop() == 0
