"""Forwarding of each request type to a topic's leader, including link and leader failures."""

import asyncio
import json
from typing import Any, cast

import httpx
import pytest
import websockets

from sprawl._native import SlotTable
from sprawl.limits import SLOTS_COUNT, UNSENT_BYTES_MAX
from tests.support.fakes.two_nodes import A, B, Pair, topic_of, until

THEIRS = topic_of(B)
MESSAGES = f"/v1/topics/{THEIRS}/messages"


async def test_publish_is_acknowledged_and_stored_only_by_the_leader(pair: Pair) -> None:
    answer = await pair.http.post(MESSAGES, content=b"hello")
    assert answer.status_code == 201
    assert answer.json()["topic"] == THEIRS
    assert (pair.a.records(), pair.b.records()) == (0, 1)
    own = await pair.http.post(f"/v1/topics/{topic_of(A)}/messages", content=b"hello")
    assert own.status_code == 201
    assert (pair.a.records(), pair.b.records()) == (1, 1)


async def test_every_plain_request_about_a_topic_reaches_its_leader(pair: Pair) -> None:
    http = pair.http
    made = await http.put(f"/v1/topics/{THEIRS}", json={"ttl_s": 60})
    assert made.status_code == 201, made.text
    alias = await http.post("/publish", json={"topic": THEIRS, "payload": "one"})
    assert alias.json()["status"] == "published"
    many = await http.post(
        MESSAGES,
        content=b'{"payload":"two"}\n{"payload":"three"}\n',
        headers={"Content-Type": "application/x-ndjson"},
    )
    assert many.text.count('"offset"') == 2
    read = (await http.get(MESSAGES, params={"from": "earliest"})).json()
    assert [m["payload"] for m in read["messages"]] == ["one", "two", "three"]
    one = await http.get(f"/v1/messages/{alias.json()['message_id']}")
    assert one.status_code == 200, one.text
    assert (await http.get(f"/topics/{THEIRS}")).status_code == 200
    assert (await http.get(f"/v1/topics/{THEIRS}")).json()["config"]["ttl_s"] == 60
    assert (await http.delete(f"/v1/topics/{THEIRS}")).status_code in {200, 202, 204}
    assert (await http.get(f"/v1/topics/{THEIRS}")).status_code == 404
    assert pair.a.records() == 0
    assert pair.a.engine.stats()["counters"]["cold_requests"] == 0


async def test_long_poll_returns_a_later_publish(pair: Pair) -> None:
    await pair.http.put(f"/v1/topics/{THEIRS}", json={})
    waiting = asyncio.create_task(pair.http.get(MESSAGES, params={"from": "latest", "wait": "20"}))
    await until(lambda: pair.b.engine.stats()["counters"]["fetch_requests"])
    async with httpx.AsyncClient(base_url=pair.b.url) as there:
        await there.post(MESSAGES, content=b"now")
    assert [m["payload"] for m in (await waiting).json()["messages"]] == ["now"]


@pytest.mark.parametrize("form", ["text/event-stream", "application/x-ndjson"])
async def test_event_stream_is_forwarded(pair: Pair, form: str) -> None:
    async with pair.http.stream("GET", MESSAGES, headers={"Accept": form}) as stream:
        assert stream.headers["content-type"] == form
        lines = stream.aiter_lines()
        for text in ("first", "second"):
            await pair.http.post(MESSAGES, content=text.encode())
            while text not in await anext(lines):
                pass
    # A half-closed client may still read, so its disconnect shows only on the next write.
    while pair.b.streams_count > 1:
        await pair.http.post(MESSAGES, content=b"more")


async def test_a_websocket_passes_both_ways(pair: Pair) -> None:
    url = pair.a.url.replace("http", "ws") + MESSAGES
    async with websockets.connect(url) as socket:
        await socket.send(json.dumps({"credit": {"messages": 10, "bytes": 1000}}))
        await socket.send(json.dumps({"publish": {"payload": "hello"}}))
        seen = ""
        while "hello" not in seen:
            seen = str(await socket.recv())
    assert (pair.a.records(), pair.b.records()) == (0, 1)
    await until(lambda: not pair.a.streams_count)


async def test_pipelined_publishes_do_not_wait_for_each_other(pair: Pair) -> None:
    reader, writer = await pair.connect()
    pair.link.is_held = True
    request = f"POST {MESSAGES} HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n".encode()
    writer.write(b"".join(request + b"%d" % i for i in range(10)))
    await until(lambda: pair.a.sent)
    assert len(pair.a.sent) == 1
    assert pair.a.sent[0].count(b"POST ") == 10
    pair.link.release()
    for offset in range(10):
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.partition(b"Content-Length: ")[2].partition(b"\r\n")[0])
        assert json.loads(await reader.readexactly(length))["offset"] == offset
    writer.close()


async def test_without_a_link_nothing_was_stored_and_the_connection_stays(pair: Pair) -> None:
    await pair.http.post(MESSAGES, content=b"x")
    pair.link.down()
    for _ in range(2):
        answer = await pair.http.post(MESSAGES, content=b"x")
        problem = answer.json()
        assert (answer.status_code, problem["code"]) == (503, "no_leader")
        assert problem["outcome"] == "none"
        assert "retry-after" in answer.headers
        assert "connection" not in answer.headers
    pair.link.up()
    assert (await pair.http.post(MESSAGES, content=b"x")).json()["offset"] == 1


async def test_stopping_leader_rejects_publishes_and_the_connection_stays_open(pair: Pair) -> None:
    await pair.http.post(MESSAGES, content=b"x")
    pair.b.listener.drain()
    for _ in range(2):
        answer = await pair.http.post(MESSAGES, content=b"x")
        problem = answer.json()
        assert (answer.status_code, problem["code"], problem["outcome"]) == (
            503,
            "no_leader",
            "none",
        )
        assert "connection" not in answer.headers
        assert (await pair.http.get(MESSAGES)).json()["code"] == "no_leader"
    assert (pair.a.records(), pair.b.records()) == (0, 1)


async def test_leader_at_capacity_rejects_publishes_and_the_connection_stays_open(
    pair: Pair,
) -> None:
    held = 0
    while pair.b.caps.admit("", is_forwarded=True):
        held += 1
    for _ in range(2):
        problem = (await pair.http.post(MESSAGES, content=b"x")).json()
        assert (problem["code"], problem["outcome"]) == ("no_leader", "none")
        assert (await pair.http.get(MESSAGES)).json()["code"] == "no_leader"
    for _ in range(held):
        pair.b.caps.release("", is_forwarded=True)
    assert (await pair.http.post(MESSAGES, content=b"x")).json()["offset"] == 0


async def test_ndjson_for_a_stopping_leader_is_rejected_before_the_body_ends(pair: Pair) -> None:
    pair.b.listener.drain()
    reader, writer = await pair.connect()
    kind = "Content-Type: application/x-ndjson\r\nContent-Length: 100"
    writer.write(f'POST {MESSAGES} HTTP/1.1\r\nHost: a\r\n{kind}\r\n\r\n{{"payl'.encode())
    problem = json.loads((await reader.read()).partition(b"\r\n\r\n")[2])
    assert (problem["code"], problem["outcome"]) == ("no_leader", "none")
    writer.close()


async def test_publish_in_flight_on_a_lost_link_has_an_unknown_outcome(pair: Pair) -> None:
    pair.link.is_held = True
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.sent)
    pair.link.down()
    answer = await publishing
    problem = answer.json()
    assert (answer.status_code, problem["code"]) == (504, "leader_lost")
    assert problem["outcome"] == "unknown"


async def test_publish_waiting_for_credit_is_reported_as_not_sent(pair: Pair) -> None:
    pair.link.has_room = False
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.streams_count)
    pair.link.down()
    assert (await publishing).json()["code"] == "no_leader"


async def test_new_credit_releases_waiting_requests(pair: Pair) -> None:
    pair.link.has_room = False
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.streams_count)
    pair.link.make_room()
    assert (await publishing).status_code == 201


async def test_read_is_retried_on_the_next_link(pair: Pair) -> None:
    await pair.http.post(MESSAGES, content=b"x")
    pair.link.is_held = True
    reading = asyncio.create_task(pair.http.get(MESSAGES, params={"from": "earliest"}))
    await until(lambda: pair.a.sent)
    pair.link.down()
    pair.link.is_held = False
    pair.link.up()
    assert len((await reading).json()["messages"]) == 1


@pytest.mark.parametrize("form", ["text/event-stream", "application/x-ndjson"])
async def test_stream_resumes_on_the_next_link_without_duplicates(pair: Pair, form: str) -> None:
    await pair.http.post(MESSAGES, content=b"<0>")
    async with (
        pair.http.stream("GET", MESSAGES, headers={"Accept": form}) as stream,
        httpx.AsyncClient(base_url=pair.b.url) as there,
    ):
        pieces, seen = stream.aiter_text(), ""
        for number in range(1, 4):
            # Send more than one window, so that the link fails in the middle of an event.
            await there.post(MESSAGES, content=b"<%d>" % number + b"x" * 100_000)
            while f"<{number - 1}>" not in seen:
                seen += await anext(pieces)
            pair.link.down()
            await there.post(MESSAGES, content=b"y" * 100_000)
            pair.link.up()
        while "<3>" not in seen or seen.count("y" * 100_000) < 3:
            seen += await anext(pieces)
    assert [seen.count(f"<{number}>") for number in range(4)] == [1, 1, 1, 1]
    assert seen.count("y" * 100_000) == 3


async def subscribe(pair: Pair) -> None:
    """Create the subscription on each node. A treats B as the coordinator."""
    for node in (pair.a, pair.b):
        node.engine.set_slots(SlotTable.single(node.node_id, 3))
        async with httpx.AsyncClient(base_url=node.url) as http:
            made = await http.put("/v1/subscriptions/work", json={"topics": [THEIRS]})
            assert made.status_code == 201
    pair.a.engine.set_slots(SlotTable.single(B, 4))


async def test_pull_keeps_waiting_at_the_next_coordinator(pair: Pair) -> None:
    await subscribe(pair)
    waiting = asyncio.create_task(
        pair.http.post("/v1/subscriptions/work:pull", json={"wait_s": 20}, timeout=30)
    )
    await until(lambda: pair.b.delivery.table.get("work").consumers_count)
    pair.a.engine.set_slots(SlotTable.single(A, 5))
    pair.b.delivery.loader.unload(range(SLOTS_COUNT))
    await pair.http.post(MESSAGES, content=b"here")
    assert [message["payload"] for message in (await waiting).json()["messages"]] == ["here"]


@pytest.mark.parametrize("path", [MESSAGES, "/v1/subscriptions/work:pull"])
async def test_forwarding_node_resumes_the_streams_of_a_stopping_leader(
    pair: Pair, path: str
) -> None:
    await subscribe(pair)
    async with pair.http.stream("GET", path, headers={"Accept": "text/event-stream"}) as stream:
        pieces = stream.aiter_text()
        pair.b.delivery.table.drain()
        pair.b.listener.drain()
        pair.a.engine.set_slots(SlotTable.single(A, 5))
        await pair.http.post(MESSAGES, content=b"here")
        while "here" not in await anext(pieces):
            pass


async def test_slow_reader_buffers_at_most_one_window_per_side(pair: Pair) -> None:
    reader, writer = await pair.connect()
    writer.write(
        f"GET {MESSAGES} HTTP/1.1\r\nHost: a\r\nAccept: application/x-ndjson\r\n\r\n".encode()
    )
    await reader.readuntil(b"\r\n\r\n")
    writer.transport.pause_reading()  # type: ignore[attr-defined]
    async with httpx.AsyncClient(base_url=pair.b.url) as there:
        for _ in range(40):
            await there.post(MESSAGES, content=b"x" * 1_000_000)
        before = pair.b.engine.stats()["counters"]["messages_delivered"]
        for _ in range(5):
            await there.post(MESSAGES, content=b"x" * 1_000_000)
    assert pair.b.engine.stats()["counters"]["messages_delivered"] == before < 20
    writer.transport.resume_reading()  # type: ignore[attr-defined]
    seen = 0
    while seen < 45_000_000:
        seen += len(await reader.read(1 << 20))
    writer.close()


class Socket(asyncio.Transport):
    """A fake transport that records the bytes sent to a client."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.out = bytearray()
        self.is_aborted = False

    def abort(self) -> None:
        self.is_aborted = True

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.out += data

    def get_write_buffer_size(self) -> int:
        return len(self.out)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


async def test_client_that_stalled_during_a_retry_receives_everything(pair: Pair) -> None:
    payload = b"x" * 100_000
    await pair.http.post(MESSAGES, content=payload)
    # The third node has no link, so the attempt there fails.
    entries = [(2 - slot % 2, 1, [0, 1, 2], 7) for slot in range(SLOTS_COUNT)]
    pair.a.engine.set_slots(SlotTable([A, B, "node-c"], entries, 3))
    client, protocol = Socket(), cast("asyncio.Protocol", pair.a.listener.factory())
    protocol.connection_made(client)
    paths = f"{MESSAGES}?from=earliest", f"/v1/topics/{topic_of(A)}/messages"
    requests = "".join(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n" for path in paths).encode()
    # The total exceeds one window.
    for count in range(1, 5):
        protocol.data_received(requests)
        protocol.pause_writing()
        await until(lambda count=count: client.out.count(payload) == count)
        protocol.resume_writing()
        await until(lambda count=count: client.out.count(b"HTTP/1.1 503") == count)
    protocol.connection_lost(None)


async def _stream(pair: Pair, path: str) -> tuple[Socket, asyncio.Protocol]:
    """Connect a client to the first node, and send it a large message that it does not read."""
    await pair.http.post(MESSAGES, content=b"x" * 1_000_000)
    client, protocol = Socket(), cast("asyncio.Protocol", pair.a.listener.factory())
    protocol.connection_made(client)
    head = f"GET {path} HTTP/1.1\r\nHost: a\r\nAccept: text/event-stream\r\n\r\n"
    protocol.data_received(head.encode())
    await until(lambda: len(client.out) > 1_000_000)
    protocol.pause_writing()
    return client, protocol


async def test_a_client_that_its_leader_dismisses_is_dropped(pair: Pair) -> None:
    there: list[Any] = []
    pair.b.forwarding._new_protocol = lambda: there.append(pair.b.listener.factory()) or there[-1]
    client, protocol = await _stream(pair, f"{MESSAGES}?from=earliest")
    there[-1].dismiss()
    await until(lambda: client.is_aborted)
    protocol.connection_lost(None)


async def test_forwarding_node_detects_a_stalled_consumer(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl._hot.client_socket.WRITE_STALL_TIMEOUT_S", 0)
    await subscribe(pair)
    client, protocol = await _stream(pair, "/v1/subscriptions/work:pull")
    del client.out[:100_000]
    pair.a.listener.tick()
    assert not client.is_aborted
    pair.a.listener.tick()
    assert client.is_aborted
    protocol.connection_lost(None)


async def test_body_larger_than_the_window_is_forwarded_in_chunks(pair: Pair) -> None:
    body = bytes(range(256)) * 20_000
    answer = await pair.http.post(MESSAGES, content=body)
    assert answer.status_code == 201
    read = await pair.http.get(
        MESSAGES, params={"from": "earliest"}, headers={"Accept": "application/x-sprawl-batch"}
    )
    assert body in read.content


async def test_no_page_is_forwarded_while_slow_clients_hold_too_much(pair: Pair) -> None:
    pair.a.engine.add_unsent(UNSENT_BYTES_MAX)
    assert (await pair.http.post(MESSAGES, content=b"x")).status_code == 201
    assert (await pair.http.get(MESSAGES)).json()["code"] == "busy"
    pair.a.engine.add_unsent(-UNSENT_BYTES_MAX)
    assert (await pair.http.get(MESSAGES)).status_code == 200


async def test_client_disconnect_closes_the_stream_at_the_leader(pair: Pair) -> None:
    _, writer = await pair.connect()
    writer.write(f"GET {MESSAGES}?wait=60 HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    await until(lambda: pair.b.streams_count)
    writer.transport.abort()
    await until(lambda: not pair.b.streams_count)
    assert not pair.a.streams_count


async def test_leader_without_a_link_is_reached_through_a_relay(pair: Pair) -> None:
    """The first node cannot reach its leader. The second can, or has become the leader itself."""
    table = SlotTable([A, B, "far"], [(2, 1, [2], 0)] * SLOTS_COUNT, 2)
    pair.a.engine.set_slots(table)
    pair.a.forwarding.relays = {"far": B}
    for text in ("one", "two"):
        answer = await pair.http.post(MESSAGES, content=text.encode())
        assert answer.status_code == 201, answer.text
        # The next request is routed afresh.
        await until(lambda: not pair.b.streams_count)
    assert pair.b.records() == 2
    pair.a.forwarding.relays = {}
    refused = await pair.http.post(MESSAGES, content=b"three")
    assert refused.status_code == 503


async def test_mutual_relays_do_not_loop_a_request(pair: Pair) -> None:
    """This happens just after a leader dies. The request waits at the relay for a new leader."""
    table = SlotTable([A, B, "far"], [(2, 1, [2], 0)] * SLOTS_COUNT, 2)
    for node, other in ((pair.a, B), (pair.b, A)):
        node.engine.set_slots(table)
        node.forwarding.relays = {"far": other}
    refused = await pair.http.post(MESSAGES, content=b"one")
    assert (refused.status_code, refused.json()["code"]) == (503, "no_leader")
    for node in (pair.a, pair.b):
        assert node.engine.stats()["counters"]["misrouted_requests"] == 0
