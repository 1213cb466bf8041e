"""Flow control: stalled, unfinished or excess clients use bounded memory.

Memory is RssAnon plus RssShmem, relative to a baseline taken after the data was published. A client
is stalled once its socket is full, at which point the node's buffers for it are at their peak.
"""

import contextlib
import json
import resource
import select
import struct
import threading
import time
from collections.abc import Iterator

import pytest
from websockets.sync.client import connect

from sprawl.limits import FETCH_BYTES_MAX, UNSENT_BYTES_MAX
from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_socket import Wire
from tests.support.polling import until

MIB = 1024 * 1024
STALLED_BYTES_MAX = MIB
"""Memory limit per stalled client."""
SLACK_BYTES = 24 * MIB
"""Fixed allowance for allocator and GC overhead. Unbounded buffers would use hundreds of MiB."""
TINY = 4096
"""Receive buffer size of a stalled client, so that the kernel buffers little response data."""


def get(target: str, *fields: str) -> bytes:
    return "\r\n".join([f"GET {target} HTTP/1.1", "Host: node", *fields, "", ""]).encode()


def send_until_stalled(wire: Wire, data: bytes, quiet_s: float = 0.5) -> int:
    """Send until the socket blocks for ``quiet_s``, and return the number of bytes sent."""
    wire.socket.setblocking(False)
    sent = 0
    while sent < len(data) and select.select([], [wire.socket], [], quiet_s)[1]:
        with contextlib.suppress(BlockingIOError):
            sent += wire.socket.send(data[sent : sent + 65536])
    wire.socket.settimeout(60)
    return sent


def settle(node: RunningNode) -> None:
    """Wait until the node is idle, as shown by two prompt responses."""
    for _ in range(2):
        node.get("/health")


def check_growth(node: RunningNode, before: int, bytes_max: int) -> None:
    settle(node)
    grown = node.rss_bytes - before
    bound = bytes_max + SLACK_BYTES
    assert grown <= bound, f"grew by {grown} bytes, may grow by {bound}"


@pytest.fixture(scope="module")
def topic(node: RunningNode) -> str:
    """Create a topic with about 20 MiB of 1 KiB messages."""
    node.fill("full", 20_000, "x" * 1000)
    return "full"


def read_all(node: RunningNode, topic: str, count: int) -> None:
    """Read every message as a healthy client while the others stall."""
    with Wire(node.port) as wire:
        wire.send(get(f"/v1/topics/{topic}/messages?from=earliest", "Accept: text/event-stream"))
        seen = 0
        while seen < count:
            event = wire.until(b"\n\n")
            seen += event.count(b"event: message")


def test_stalled_event_streams_use_bounded_memory(node: RunningNode, topic: str) -> None:
    read_all(node, topic, 20_000)
    before = node.rss_bytes
    with contextlib.ExitStack() as stack:
        for _ in range(20):
            wire = stack.enter_context(Wire(node.port, receive_bytes=TINY))
            wire.send(
                get(f"/v1/topics/{topic}/messages?from=earliest", "Accept: text/event-stream")
            )
        read_all(node, topic, 20_000)
        check_growth(node, before, 20 * STALLED_BYTES_MAX)
    assert node.get(f"/v1/topics/{topic}/messages?limit=1")["messages"]


@pytest.mark.parametrize(
    ("name", "request_"),
    [
        ("reads", get("/v1/topics/full/messages?limit=10")),
        ("application", get("/v1/topics/full")),
        ("refusals", get("/none")),
        (
            "publishes",
            b"POST /v1/topics/flood/messages HTTP/1.1\r\nHost: n\r\nContent-Length: 1\r\n\r\nx",
        ),
    ],
)
def test_ten_thousand_unread_responses_use_bounded_memory(
    node: RunningNode, topic: str, name: str, request_: bytes
) -> None:
    before = node.rss_bytes
    clients = 5
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(Wire(node.port, receive_bytes=TINY)) for _ in range(clients)]
        for wire in wires:
            send_until_stalled(wire, request_ * 10_000, quiet_s=0.3)
        check_growth(node, before, clients * STALLED_BYTES_MAX)
        # Once the client reads, it gets a response to every accepted request.
        first = wires[0].answer()
        assert first is not None and first.status in (200, 201, 404)


@pytest.mark.long
def test_large_unread_responses_share_one_budget(node: RunningNode, topic: str) -> None:
    before = node.rss_bytes
    large = get(f"/v1/topics/{topic}/messages?max_bytes={FETCH_BYTES_MAX}&limit=10000")
    small = f"/v1/topics/{topic}/messages?limit=1"
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(Wire(node.port, receive_bytes=TINY)) for _ in range(200)]
        for wire in wires:
            assert wire.send(large)
        # One response may start just below the limit and needs both a scratch and an output buffer.
        check_growth(node, before, UNSENT_BYTES_MAX + 3 * FETCH_BYTES_MAX)
        with Wire(node.port) as other:
            other.send(get(small))
            rejected = other.answer()
            assert rejected is not None and rejected.status == 503, rejected
            assert rejected.headers["retry-after"] == "1"
            other.send(
                get("/v1/topics/flood/messages", "Content-Length: 0").replace(b"GET", b"POST", 1)
            )
            published = other.answer()
            assert published is not None and published.status == 201
        # Clients that read nothing are disconnected, which frees the budget.
        until(lambda: _is_read(node, small), "capacity for responses")


def _is_read(node: RunningNode, target: str) -> bool:
    with Wire(node.port) as wire:
        wire.send(get(target))
        response = wire.answer()
        return response is not None and response.status == 200


def test_stalled_client_resumes_and_gets_every_response(node: RunningNode, topic: str) -> None:
    count = 3_000
    data = get(f"/v1/topics/{topic}/messages?limit=5") * count
    with Wire(node.port, receive_bytes=TINY) as wire:
        sent = send_until_stalled(wire, data)
        assert sent > 0
        rest = threading.Thread(target=wire.send, args=(data[sent:],))
        rest.start()
        for _ in range(count):
            response = wire.answer()
            assert response is not None and response.status == 200
            assert response.body.count(b'"offset"') == 5
        rest.join()


def test_input_pipelined_behind_a_long_poll_is_bounded(node: RunningNode) -> None:
    node.fill("quiet", 1)
    before = node.rss_bytes
    with Wire(node.port) as wire:
        wire.send(get("/v1/topics/quiet/messages?from=latest&wait=30"))
        taken = send_until_stalled(wire, get("/health") * 1_000_000)
        assert taken < 32 * MIB
        check_growth(node, before, STALLED_BYTES_MAX)
        node.fill("quiet", 1)
        response = wire.answer()
        assert response is not None
        assert len(json.loads(response.body)["messages"]) == 1
        response = wire.answer()
        assert response is not None and response.status == 200


def test_buffered_ndjson_bodies_with_unread_results_share_the_body_budget(
    node: RunningNode,
) -> None:
    before = node.rss_bytes
    with contextlib.ExitStack() as stack:
        for _ in range(14):
            wire = stack.enter_context(Wire(node.port, receive_bytes=TINY))
            wire.send(
                b"POST /v1/topics/lines/messages HTTP/1.1\r\nHost: node\r\n"
                b"Content-Type: application/x-ndjson\r\nContent-Length: 15728640\r\n\r\n"
            )
            wire.send(b"x\n" * (15 * MIB // 2))
        settle(node)
        # A growing body may briefly need twice its size during reallocation.
        assert node.rss_bytes - before < (2 * 64 + 16) * MIB
    until(lambda: _takes_a_large_payload(node), "capacity for a 10 MiB payload")


def test_unread_ndjson_errors_use_bounded_memory(node: RunningNode) -> None:
    """A body above 16 MiB is streamed, so the node stops reading when its results back up."""
    before = node.rss_bytes
    with contextlib.ExitStack() as stack:
        for _ in range(5):
            wire = stack.enter_context(Wire(node.port, receive_bytes=TINY))
            wire.send(
                b"POST /v1/topics/lines/messages HTTP/1.1\r\nHost: node\r\n"
                b"Content-Type: application/x-ndjson\r\nContent-Length: 16777218\r\n\r\n"
            )
            assert send_until_stalled(wire, b"x\n" * 8 * MIB, quiet_s=0.3) < 16 * MIB
        check_growth(node, before, 5 * STALLED_BYTES_MAX)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["length", "chunked", "lines"])
def test_incomplete_bodies_share_one_budget(node: RunningNode, kind: str) -> None:
    """Start 12 bodies of 10 MiB. Those that exceed 64 MiB in flight are rejected."""
    clients, body_bytes = 12, 10 * MIB
    fields = {
        "length": b"Content-Length: 10485761\r\n\r\n",
        "chunked": b"Transfer-Encoding: chunked\r\n\r\na00001\r\n",
        "lines": b"Content-Type: application/x-ndjson\r\nContent-Length: 10485761\r\n\r\n",
    }[kind]
    before = node.rss_bytes
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(Wire(node.port)) for _ in range(clients)]
        for wire in wires:
            wire.send(b"POST /v1/topics/bodies/messages HTTP/1.1\r\nHost: node\r\n" + fields)
        chunk = b"y" * MIB
        for _ in range(body_bytes // MIB):
            for wire in wires:
                wire.send(chunk)
        settle(node)
        # A growing body may briefly need twice its size during reallocation.
        assert node.rss_bytes - before < (2 * 64 + 16) * MIB
        rejected = sum(_was_rejected(wire) for wire in wires)
        assert rejected >= 5
        # The other requests keep their reservations and complete with their last byte.
        assert rejected < clients
    # The budget is fully released, so a maximum-size payload is accepted again.
    until(lambda: _takes_a_large_payload(node), "capacity for a 10 MiB payload")


def _was_rejected(wire: Wire) -> bool:
    """Return True if the node closed the connection. Any error must be for lack of capacity."""
    wire.socket.settimeout(0.2)
    received = bytearray()
    try:
        while chunk := wire.socket.recv(65536):
            received += chunk
    except TimeoutError:
        return False
    except ConnectionResetError:
        return True  # data sent after the rejection reset the connection
    assert b'"code":"too_many_requests"' in received
    return True


def test_fragmented_one_mebibyte_line_is_stored(node: RunningNode) -> None:
    line = b'{"payload":"' + b"l" * MIB + b'"}\n'
    with Wire(node.port) as wire:
        wire.send(
            b"POST /v1/topics/longline/messages HTTP/1.1\r\nHost: node\r\n"
            b"Content-Type: application/x-ndjson\r\nContent-Length: %d\r\n\r\n" % (2 * len(line))
        )
        for _ in range(2):
            for at in range(0, len(line), 50_000):
                wire.send(line[at : at + 50_000])
        response = wire.answer()
    assert response is not None and response.status == 200
    assert [json.loads(each)["offset"] for each in response.body.splitlines()] == [0, 1]


def _takes_a_large_payload(node: RunningNode) -> bool:
    with Wire(node.port) as wire:
        wire.send(
            b"POST /v1/topics/bodies/messages HTTP/1.1\r\nHost: node\r\n"
            b"Content-Length: 10485760\r\n\r\n" + b"z" * 10 * MIB
        )
        response = wire.answer()
        return response is not None and response.status == 201


def test_connections_per_address_are_limited_to_two_thousand(node: RunningNode) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(8192, hard), hard))
    try:
        with contextlib.ExitStack() as stack:
            wires = [stack.enter_context(Wire(node.port)) for _ in range(2_000)]
            over = stack.enter_context(Wire(node.port))
            over.send(get("/health"))
            response = over.answer()
            assert response is not None and response.status == 503
            assert response.headers["retry-after"] == "1"
            assert json.loads(response.body)["code"] == "busy"
            assert over.rest() == b""
            wires[0].send(get("/health"))
            response = wires[0].answer()
            assert response is not None and response.status == 200
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    until(lambda: _is_admitted(node), "a connection is accepted after the others close")


def _is_admitted(node: RunningNode) -> bool:
    with Wire(node.port) as wire:
        wire.send(get("/health"))
        response = wire.answer()
        return response is not None and response.status == 200


def event_offsets(node: RunningNode, topic: str, count: int) -> Iterator[int]:
    with Wire(node.port) as wire:
        wire.send(get(f"/v1/topics/{topic}/messages?from=earliest", "Accept: text/event-stream"))
        seen = 0
        while seen < count:
            event = wire.until(b"\n\n")
            at = event.find(b'"offset":')
            if at >= 0:
                seen += 1
                yield int(event[at + 9 :].split(b",", 1)[0])


def test_fifty_thousand_messages_reach_an_event_stream_and_a_binary_socket_in_order(
    node: RunningNode,
) -> None:
    """Both clients read during publishing, and the WebSocket grants credit incrementally."""
    count = 50_000
    node.fill("many", 1)
    publisher = threading.Thread(target=node.fill, args=("many", count - 1))
    url = f"ws://127.0.0.1:{node.port}/v1/topics/many/messages?from=earliest"
    offsets: list[int] = []
    reader = threading.Thread(
        target=lambda: offsets.extend(event_offsets(node, "many", count)), daemon=True
    )
    with connect(url, subprotocols=["sprawl.binary"], compression=None, max_size=None) as client:  # type: ignore[list-item]
        publisher.start()
        reader.start()
        client.send('{"credit":{"messages":2000}}')
        next_offset, deadline = 0, time.monotonic() + 200
        granted = 2_000
        while next_offset < count:
            frame = client.recv(timeout=deadline - time.monotonic())
            assert isinstance(frame, bytes)
            at = 0
            while at < len(frame):
                (base, length) = struct.unpack_from(">qi", frame, at)
                (records,) = struct.unpack_from(">i", frame, at + 57)
                assert base == next_offset, (base, next_offset)
                next_offset += records
                at += 12 + length
            if granted - next_offset < 1_000 and granted < count:
                client.send('{"credit":{"messages":2000}}')
                granted += 2_000
    publisher.join(60)
    reader.join(200)
    assert offsets == list(range(count))


def test_nothing_is_delivered_without_credit(node: RunningNode, topic: str) -> None:
    url = f"ws://127.0.0.1:{node.port}/v1/topics/{topic}/messages?from=earliest"
    before = node.rss_bytes
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(url, compression=None)) for _ in range(10)]
        for client in clients:
            client.send('{"credit":{"messages":3}}')
        for client in clients:
            offsets = [json.loads(client.recv(timeout=60))["offset"] for _ in range(3)]
            assert offsets == [0, 1, 2]
            with pytest.raises(TimeoutError):
                client.recv(timeout=0.05)
        check_growth(node, before, 10 * STALLED_BYTES_MAX)


def test_stalled_websockets_with_credit_use_bounded_memory(node: RunningNode, topic: str) -> None:
    before = node.rss_bytes
    handshake = get(
        f"/v1/topics/{topic}/messages?from=earliest",
        "Upgrade: websocket",
        "Connection: Upgrade",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
    )
    credit = b'{"credit":{"messages":1000000}}'
    frame = bytes([0x81, 0x80 | len(credit), 0, 0, 0, 0]) + credit
    ping = bytes([0x89, 0x80 | 100, 0, 0, 0, 0]) + b"p" * 100
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            wire = stack.enter_context(Wire(node.port, receive_bytes=TINY))
            wire.send(handshake)
            response = wire.answer(has_body=False)
            assert response is not None and response.status == 101
            wire.send(frame)
            assert send_until_stalled(wire, ping * 100_000, quiet_s=0.2) < 10 * MIB
        check_growth(node, before, 10 * STALLED_BYTES_MAX)


@pytest.mark.long
def test_closing_connection_is_dropped_if_client_never_reads(node: RunningNode, topic: str) -> None:
    """With ``Connection: close``, the node does not wait forever to flush its responses."""
    with Wire(node.port, receive_bytes=TINY) as wire:
        target = f"/v1/topics/{topic}/messages?limit=10000&max_bytes=16777216"
        wire.send(get(target, "Connection: close"))
        assert wire.exactly(4) == b"HTTP"
        local = wire.socket.getsockname()
        # The responses exceed the kernel buffers, so the connection is still open.
        settle(node)
        assert _is_established(node.port, local)
        until(lambda: not _is_established(node.port, local), "end of the connection")


def _is_established(port: int, client: tuple[str, int]) -> bool:
    """Return True if the kernel lists the node's side of the connection as established."""
    wanted = (f":{port:04X}", f":{client[1]:04X}")
    with open("/proc/net/tcp", encoding="ascii") as table:  # noqa: PTH123 - not a file
        rows = [line.split() for line in table.readlines()[1:]]
    return any(
        row[1].endswith(wanted[0]) and row[2].endswith(wanted[1]) and row[3] == "01" for row in rows
    )


def test_stalled_event_stream_reports_retention_gap(
    start_node: StartNode,
) -> None:
    """A ``gap`` event gives the offset range of the missing messages."""
    node = start_node("-memoryMaxSize=16777216", "-storageType=memory")
    node.fill("ring", 2_000, "x" * 1000)
    with Wire(node.port, receive_bytes=TINY) as wire:
        wire.send(get("/v1/topics/ring/messages?from=earliest", "Accept: text/event-stream"))
        for _ in range(8):
            node.fill("ring", 4_000, "y" * 1000)
        lowest = node.get("/v1/topics/ring/messages?limit=1")["messages"][0]["offset"]
        assert lowest > 2_000
        expected, gaps, last = 0, 0, 33_999
        while expected <= last:
            event = wire.until(b"\n\n")
            assert event, "the node ended the stream"
            if event.startswith(b"event: gap") or b"\nevent: gap" in event:
                gaps += 1
                expected = -1
                continue
            at = event.find(b'"offset":')
            if at < 0:
                continue
            offset = int(event[at + 9 :].split(b",", 1)[0])
            if expected < 0:
                assert offset >= lowest
            else:
                assert offset == expected, "skipped without a gap"
            expected = offset + 1
    assert gaps == 1
