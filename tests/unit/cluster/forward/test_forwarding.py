"""A client of one node and the leader of its topic: every form of request, and every way to lose it."""

import asyncio
import json
from typing import Any, cast

import httpx
import pytest
import websockets

from sprawl._native import SlotTable
from sprawl.limits import SLOTS_COUNT
from tests.models.two_nodes import A, B, Pair, topic_of, until

THEIRS = topic_of(B)
MESSAGES = f"/v1/topics/{THEIRS}/messages"


async def test_a_publish_is_answered_by_the_leader_and_stored_there_alone(pair: Pair) -> None:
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


async def test_a_long_poll_is_answered_by_what_comes(pair: Pair) -> None:
    await pair.http.put(f"/v1/topics/{THEIRS}", json={})
    waiting = asyncio.create_task(pair.http.get(MESSAGES, params={"from": "latest", "wait": "20"}))
    await until(lambda: pair.b.engine.stats()["counters"]["fetch_requests"])
    async with httpx.AsyncClient(base_url=pair.b.url) as there:
        await there.post(MESSAGES, content=b"now")
    assert [m["payload"] for m in (await waiting).json()["messages"]] == ["now"]


@pytest.mark.parametrize("form", ["text/event-stream", "application/x-ndjson"])
async def test_a_stream_goes_on_through_the_link(pair: Pair, form: str) -> None:
    async with pair.http.stream("GET", MESSAGES, headers={"Accept": form}) as stream:
        assert stream.headers["content-type"] == form
        lines = stream.aiter_lines()
        for text in ("first", "second"):
            await pair.http.post(MESSAGES, content=text.encode())
            while text not in await anext(lines):
                pass
    # A client that only ended its side may still read: that is known when something is written to it.
    while pair.b.forwarding.streams_count > 1:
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
    await until(lambda: not pair.a.forwarding.streams_count)


async def test_publishes_in_a_row_do_not_wait_for_each_other(pair: Pair) -> None:
    reader, writer = await pair.connect()
    pair.link.is_held = True
    request = f"POST {MESSAGES} HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n".encode()
    writer.write(b"".join(request + b"%d" % i for i in range(10)))
    await until(lambda: pair.a.sent)
    assert len(pair.a.sent) == 1
    assert pair.a.sent[0].count(b"POST ") == 10
    pair.link.let_go()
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


async def test_a_leader_that_stops_takes_nothing_more_and_the_connection_stays(pair: Pair) -> None:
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


async def test_a_leader_without_room_takes_nothing_and_the_connection_stays(pair: Pair) -> None:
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


async def test_lines_for_a_leader_that_stops_are_refused_before_their_end(pair: Pair) -> None:
    pair.b.listener.drain()
    reader, writer = await pair.connect()
    kind = "Content-Type: application/x-ndjson\r\nContent-Length: 100"
    writer.write(f'POST {MESSAGES} HTTP/1.1\r\nHost: a\r\n{kind}\r\n\r\n{{"payl'.encode())
    problem = json.loads((await reader.read()).partition(b"\r\n\r\n")[2])
    assert (problem["code"], problem["outcome"]) == ("no_leader", "none")
    writer.close()


async def test_a_publish_that_left_with_the_link_may_be_stored(pair: Pair) -> None:
    pair.link.is_held = True
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.sent)
    pair.link.down()
    answer = await publishing
    problem = answer.json()
    assert (answer.status_code, problem["code"]) == (504, "leader_lost")
    assert problem["outcome"] == "unknown"


async def test_a_publish_that_waited_for_room_was_not_sent(pair: Pair) -> None:
    pair.link.has_room = False
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.forwarding.streams_count)
    pair.link.down()
    assert (await publishing).json()["code"] == "no_leader"


async def test_room_that_comes_back_lets_requests_go(pair: Pair) -> None:
    pair.link.has_room = False
    publishing = asyncio.create_task(pair.http.post(MESSAGES, content=b"x"))
    await until(lambda: pair.a.forwarding.streams_count)
    pair.link.make_room()
    assert (await publishing).status_code == 201


async def test_a_read_is_asked_again_over_the_next_link(pair: Pair) -> None:
    await pair.http.post(MESSAGES, content=b"x")
    pair.link.is_held = True
    reading = asyncio.create_task(pair.http.get(MESSAGES, params={"from": "earliest"}))
    await until(lambda: pair.a.sent)
    pair.link.down()
    pair.link.is_held = False
    pair.link.up()
    assert len((await reading).json()["messages"]) == 1


@pytest.mark.parametrize("form", ["text/event-stream", "application/x-ndjson"])
async def test_a_stream_goes_on_over_the_next_link_and_gives_each_message_once(
    pair: Pair, form: str
) -> None:
    await pair.http.post(MESSAGES, content=b"<0>")
    async with (
        pair.http.stream("GET", MESSAGES, headers={"Accept": form}) as stream,
        httpx.AsyncClient(base_url=pair.b.url) as there,
    ):
        pieces, seen = stream.aiter_text(), ""
        for number in range(1, 4):
            # More than is on its way, so that it ends inside an event.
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
    """Each node has a subscription of its own, and A takes B for the home."""
    for node in (pair.a, pair.b):
        node.engine.set_slots(SlotTable.single(node.node_id, 3))
        async with httpx.AsyncClient(base_url=node.url) as http:
            made = await http.put("/v1/subscriptions/work", json={"topics": [THEIRS]})
            assert made.status_code == 201
    pair.a.engine.set_slots(SlotTable.single(B, 4))


async def test_a_pull_waits_on_at_the_next_home(pair: Pair) -> None:
    await subscribe(pair)
    waiting = asyncio.create_task(
        pair.http.post("/v1/subscriptions/work:pull", json={"wait_s": 20}, timeout=30)
    )
    await until(lambda: pair.b.delivery.get("work").consumers_count)
    pair.a.engine.set_slots(SlotTable.single(A, 5))
    pair.b.delivery.give_up(range(SLOTS_COUNT))
    await pair.http.post(MESSAGES, content=b"here")
    assert [message["payload"] for message in (await waiting).json()["messages"]] == ["here"]


@pytest.mark.parametrize("path", [MESSAGES, "/v1/subscriptions/work:pull"])
async def test_this_node_goes_on_with_the_streams_of_a_leader_that_stops(
    pair: Pair, path: str
) -> None:
    await subscribe(pair)
    async with pair.http.stream("GET", path, headers={"Accept": "text/event-stream"}) as stream:
        pieces = stream.aiter_text()
        pair.b.delivery.drain()
        pair.b.listener.drain()
        pair.a.engine.set_slots(SlotTable.single(A, 5))
        await pair.http.post(MESSAGES, content=b"here")
        while "here" not in await anext(pieces):
            pass


async def test_a_slow_reader_holds_a_window_on_each_side_and_no_more(pair: Pair) -> None:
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
    """What a client was sent."""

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


async def test_a_client_that_was_slow_while_another_node_was_asked_gets_all(pair: Pair) -> None:
    payload = b"x" * 100_000
    await pair.http.post(MESSAGES, content=payload)
    # The third one has no link: it is asked in vain.
    entries = [(2 - slot % 2, 1, [0, 1, 2], 7) for slot in range(SLOTS_COUNT)]
    pair.a.engine.set_slots(SlotTable([A, B, "node-c"], entries, 3))
    client, protocol = Socket(), cast("asyncio.Protocol", pair.a.listener.factory())
    protocol.connection_made(client)
    paths = f"{MESSAGES}?from=earliest", f"/v1/topics/{topic_of(A)}/messages"
    requests = "".join(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n" for path in paths).encode()
    # More than a window in all.
    for count in range(1, 5):
        protocol.data_received(requests)
        protocol.pause_writing()
        await until(lambda count=count: client.out.count(payload) == count)
        protocol.resume_writing()
        await until(lambda count=count: client.out.count(b"HTTP/1.1 503") == count)
    protocol.connection_lost(None)


async def _stream(pair: Pair, path: str) -> tuple[Socket, asyncio.Protocol]:
    """A client of the first node that has been sent a large message, and has taken none of it."""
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


async def test_the_node_of_a_consumer_judges_whether_it_takes_its_messages(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl._hot.protocol.WRITE_STALL_TIMEOUT_S", 0)
    await subscribe(pair)
    client, protocol = await _stream(pair, "/v1/subscriptions/work:pull")
    del client.out[:100_000]
    pair.a.listener.tick()
    assert not client.is_aborted
    pair.a.listener.tick()
    assert client.is_aborted
    protocol.connection_lost(None)


async def test_a_large_body_goes_through_its_window_in_pieces(pair: Pair) -> None:
    body = bytes(range(256)) * 20_000
    answer = await pair.http.post(MESSAGES, content=body)
    assert answer.status_code == 201
    read = await pair.http.get(
        MESSAGES, params={"from": "earliest"}, headers={"Accept": "application/x-sprawl-batch"}
    )
    assert body in read.content


async def test_a_client_that_leaves_ends_its_side_there(pair: Pair) -> None:
    _, writer = await pair.connect()
    writer.write(f"GET {MESSAGES}?wait=60 HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    await until(lambda: pair.b.forwarding.streams_count)
    writer.transport.abort()
    await until(lambda: not pair.b.forwarding.streams_count)
    assert not pair.a.forwarding.streams_count


async def test_a_leader_without_a_link_is_asked_through_another_node(pair: Pair) -> None:
    """By the table of the first node nobody has a link to the leader; the second one has, or is it by now."""
    table = SlotTable([A, B, "far"], [(2, 1, [2], 0)] * SLOTS_COUNT, 2)
    pair.a.engine.set_slots(table)
    pair.a.forwarding.relays = {"far": B}
    for text in ("one", "two"):
        answer = await pair.http.post(MESSAGES, content=text.encode())
        assert answer.status_code == 201, answer.text
        # The next request looks for its way anew.
        await until(lambda: not pair.b.forwarding.streams_count)
    assert pair.b.records() == 2
    pair.a.forwarding.relays = {}
    refused = await pair.http.post(MESSAGES, content=b"three")
    assert refused.status_code == 503


async def test_nodes_that_take_each_other_for_relays_do_not_pass_a_request_back(pair: Pair) -> None:
    """So it is when a leader has just died: the request waits at the relay, which asks who leads next."""
    table = SlotTable([A, B, "far"], [(2, 1, [2], 0)] * SLOTS_COUNT, 2)
    for node, other in ((pair.a, B), (pair.b, A)):
        node.engine.set_slots(table)
        node.forwarding.relays = {"far": other}
    refused = await pair.http.post(MESSAGES, content=b"one")
    assert (refused.status_code, refused.json()["code"]) == (503, "no_leader")
    for node in (pair.a, pair.b):
        assert node.engine.stats()["counters"]["misrouted_requests"] == 0
