"""Nodes over real sockets: one link a pair, kept up, and nobody on it who does not belong there."""

import asyncio
import contextlib
import gc
import os
import queue
import random
import socket
import threading
import time
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import pytest
import uvloop

from sprawl.cluster.links import Channel
from sprawl.cluster.links.channels import CREDIT
from sprawl.cluster.links.connection import Connection, Stage
from sprawl.cluster.links.handshake import Dialer
from sprawl.cluster.links.hello import HEAD
from sprawl.errors import (
    ConnectionFailed,
    InternalError,
    LinkRefused,
    NotFound,
    SprawlError,
    Timeout,
    Unavailable,
)
from sprawl.limits import (
    LINK_BODY_BYTES_MAX,
    LINK_LOOK_S,
    LINK_REQUESTS_MAX,
    LINK_RETRY_S_MIN,
    LINK_STRANGERS_MAX,
    LINK_UNANSWERED_LOOKS_MAX,
)
from sprawl.security import Here, KeyRing
from tests.unit.cluster.links.nodes import SECRET, Node, T, until
from tests.unit.cluster.links.shaken import KEYS, ONE, draw

Make = Callable[..., Awaitable[Node]]


@pytest.fixture
async def make() -> AsyncIterator[Make]:
    nodes: list[Node] = []

    async def new(node_id: str, **more: Any) -> Node:
        nodes.append(Node(node_id, **more))
        return await nodes[-1].start()

    yield new
    for node in nodes:
        await node.links.stop()


@pytest.fixture
async def pair(make: Make) -> tuple[Node, Node]:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids and two.links.node_ids)
    return one, two


def reason(answer: bytes | SprawlError | None) -> object:
    assert isinstance(answer, LinkRefused)
    return answer.members["reason"]


async def test_messages_of_a_channel_arrive_in_order(pair: tuple[Node, Node]) -> None:
    one, two = pair
    sent = [b"%d" % n for n in range(1_000)]
    assert all(one.links.send("two", Channel.RAFT, body) for body in sent)
    await until(lambda: len(two.got) == len(sent))
    assert two.got == [("one", body) for body in sent]


async def test_both_ends_count_what_was_on_the_line(pair: tuple[Node, Node]) -> None:
    before = [node.links.traffic_bytes for node in pair]
    await pair[0].links.call("two", Channel.FORWARD, bytes(10_000), T)
    after = [node.links.traffic_bytes for node in pair]
    assert all(20_000 < b - a < 21_000 for a, b in zip(before, after, strict=True))


async def test_each_caller_gets_its_own_answer(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    bodies = [b"%d" % n for n in range(500)] + [b"slow %d" % n for n in range(50)]
    calls = [one.links.call("two", Channel.FORWARD, body, T) for body in bodies]
    answers = await asyncio.gather(*calls)
    assert answers == [b if b.startswith(b"slow") else b"one:" + b for b in bodies]
    assert await one.links.call("two", Channel.FORWARD, b"future", T) == b"later"


async def test_calls_of_one_tick_leave_in_one_write(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = pair
    writes = []
    link = one.links._links["two"]._link
    assert link is not None
    seal = link._sealer.seal
    monkeypatch.setattr(link._sealer, "seal", lambda plain: writes.append(1) or seal(plain))
    await asyncio.gather(*(one.links.call("two", Channel.FORWARD, b"x", T) for _ in range(64)))
    assert len(writes) == 1


async def test_what_hurries_leaves_before_the_turn_ends(pair: tuple[Node, Node]) -> None:
    one, two = pair
    link = one.links._links["two"]._link
    assert link is not None
    assert one.links.send("two", Channel.RAFT, b"x")
    assert link.unsent_bytes
    one.links.hurry("two")
    assert not link.unsent_bytes
    one.links.hurry("nobody")
    await until(lambda: two.got == [("one", b"x")])


async def test_a_large_answer_arrives_whole(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    body = os.urandom(9_000_001)
    assert await one.links.call("two", Channel.FORWARD, body, T) == b"one:" + body


@pytest.mark.parametrize(
    ("raised", "got"),
    [
        (NotFound("no such thing", code="topic_not_found", members={"a": 1}), NotFound),
        (ZeroDivisionError("a defect"), InternalError),
    ],
)
@pytest.mark.parametrize("is_async", [False, True])
async def test_an_error_there_is_raised_here(
    pair: tuple[Node, Node], raised: Exception, got: type[SprawlError], is_async: bool
) -> None:
    one, two = pair

    def fail(_: str, __: bytes) -> bytes:
        raise raised

    async def fail_later(_: str, __: bytes) -> bytes:
        raise raised

    two.links.on_request(Channel.FORWARD, fail_later if is_async else fail)
    with pytest.raises(got) as caught:
        await one.links.call("two", Channel.FORWARD, b"", T)
    if isinstance(raised, SprawlError):
        assert caught.value.problem == raised.problem


async def test_an_answer_above_the_bound_is_an_error_at_the_caller(pair: tuple[Node, Node]) -> None:
    one, two = pair
    two.links.on_request(Channel.FORWARD, lambda _, __: bytes(LINK_BODY_BYTES_MAX + 1))
    with pytest.raises(SprawlError, match="link_body_bytes_max"):
        await one.links.call("two", Channel.FORWARD, b"", T)


async def test_a_call_without_an_answer_ends_at_its_deadline(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    long = one.links.call("two", Channel.FORWARD, b"slow for ever", T)
    began = time.monotonic()
    with pytest.raises(Timeout) as caught:
        await one.links.call("two", Channel.FORWARD, b"slow for ever", 0.1)
    assert caught.value.outcome == "unknown"
    assert 0.09 <= time.monotonic() - began < T / 2
    assert not long.done()
    long.cancel()


async def test_without_a_link_nothing_is_sent(make: Make) -> None:
    one = await make("one")
    assert not one.links.send("two", Channel.RAFT, b"x")
    assert one.links.credit("two", Channel.RAFT) == 0
    with pytest.raises(ConnectionFailed) as caught:
        one.links.call("two", Channel.FORWARD, b"x", T)
    assert caught.value.outcome == "none"


async def test_requests_above_the_bound_are_refused_here(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    call = one.links.call
    open_ = [call("two", Channel.FORWARD, b"slow for ever", T) for _ in range(LINK_REQUESTS_MAX)]
    with pytest.raises(Unavailable, match="link_requests_max"):
        call("two", Channel.TABLE, b"", T)
    for answer in open_:
        answer.cancel()


async def test_a_channel_out_of_credit_says_when_it_goes_on(pair: tuple[Node, Node]) -> None:
    one, two = pair
    body, count = bytes(500_000), 0
    while one.links.send("two", Channel.REPLICATION, body):
        count += 1
    assert count * len(body) <= CREDIT[Channel.REPLICATION] + len(body)
    with pytest.raises(Unavailable) as caught:
        one.links.call("two", Channel.REPLICATION, b"", T)
    assert caught.value.code == "busy"
    assert one.links.send("two", Channel.RAFT, b"vote")
    await until(lambda: one.credited)
    assert one.links.send("two", Channel.REPLICATION, body)
    await until(lambda: len(two.got) == count + 2)


@pytest.mark.parametrize("attempt", range(5))
async def test_when_both_dial_at_once_one_link_is_left(make: Make, attempt: int) -> None:
    names = [f"{c}{attempt}" for c in "abcd"]
    nodes = [await make(name) for name in names]
    for node in nodes:
        for other in nodes:
            if node is not other:
                node.connect(other)
    await until(lambda: all(len(node.links.node_ids) == 3 for node in nodes))
    for node in nodes:
        for other in nodes:
            if node is not other:
                assert await node.links.call(other.node_id, Channel.TABLE, b"x", T)
    # Both ends are of one connection, and none was taken down again on the way.
    for node in nodes:
        for other_id, link in node.links._links.items():
            other = nodes[names.index(other_id)].links._links[node.node_id]
            assert _ends(link) == tuple(reversed(_ends(other)))
        assert sorted(node.events) == [("up", name) for name in names if name != node.node_id]


def _ends(connection: Any) -> tuple[object, object]:
    transport = connection._transport
    return transport.get_extra_info("sockname"), transport.get_extra_info("peername")


async def test_a_recorded_hello_ends_no_dial_and_its_sender_does(make: Make) -> None:
    node = await make("two")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node.links.connect("one", silent.getsockname())
        await until(lambda: node.links._peers["one"].dial)
        dial = node.links._peers["one"].dial
        reader, writer = await asyncio.open_connection(*node.address)
        dialer = Dialer(ONE, KEYS, draw(1))
        writer.write(dialer.dial())
        head = await reader.readexactly(HEAD.size)
        _, _, proof = dialer.accepted(await reader.readexactly(HEAD.unpack(head)[-1]))
        assert dial is not None
        assert dial.stage is Stage.GREETING
        writer.write(proof)
        await until(lambda: dial.stage is Stage.OVER)
        assert reason(dial.error) == "duplicate"
        writer.close()
        await writer.wait_closed()


async def test_requests_that_were_given_up_still_count_at_the_peer(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    call = one.links.call
    late = [call("two", Channel.FORWARD, b"slow for ever", 0.01) for _ in range(LINK_REQUESTS_MAX)]
    results = await asyncio.gather(*late, return_exceptions=True)
    assert {type(result) for result in results} == {Timeout}
    with pytest.raises(Unavailable):
        call("two", Channel.FORWARD, b"", T)
    assert one.links.send("two", Channel.FORWARD, b"still up")


async def test_a_link_that_was_cut_comes_back(pair: tuple[Node, Node]) -> None:
    one, two = pair
    for count in range(1, 4):
        waiting = one.links.call("two", Channel.FORWARD, b"slow for ever", T)
        one.links._links["two"]._transport.abort()  # type: ignore[union-attr]
        with pytest.raises(ConnectionFailed) as caught:
            await waiting
        assert caught.value.outcome == "unknown"
        await until(lambda count=count: len(one.events) == len(two.events) == 2 * count + 1)
    up, down = ("up", "two"), ("down", "two")
    assert one.events == [up, down] * 3 + [up]
    assert await one.links.call("two", Channel.FORWARD, b"x", T) == b"one:x"


async def test_a_node_that_cannot_be_reached_is_tried_less_and_less(make: Make) -> None:
    node = await make("one")
    tries: list[float] = []

    class Refusing(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            tries.append(time.monotonic())
            transport.abort()

    server = await asyncio.get_running_loop().create_server(Refusing, "127.0.0.1", 0)
    async with server:
        node.links.connect("two", server.sockets[0].getsockname())
        await until(lambda: len(tries) == 5)
        node.links.forget("two")
    # Half of each pause is the least that jitter leaves of it.
    assert tries[-1] - tries[0] >= LINK_RETRY_S_MIN * (1 + 2 + 4 + 8) / 2


async def test_no_two_pauses_are_equal_so_that_nodes_do_not_come_back_at_once(make: Make) -> None:
    links = (await make("one")).links
    pauses = {links._pause(1) for _ in range(10)}
    assert len(pauses) == 10
    assert all(0.5 <= pause_s <= 1 for pause_s in pauses)


async def test_a_node_that_was_started_again_is_found_again(make: Make) -> None:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids)
    await two.links.stop()
    await until(lambda: not one.links.node_ids)
    again = await make("two", boot=2, port=two.address[1])
    await until(lambda: one.links.node_ids and again.links.node_ids)


async def test_a_node_whose_process_ended_is_vacant_until_it_is_back(make: Make) -> None:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids)
    assert not one.links.vacant
    await two.links.stop()
    await until(lambda: one.links.vacant == {"two"})
    again = await make("two", boot=2, port=two.address[1])
    await until(lambda: one.links.node_ids and again.links.node_ids)
    assert not one.links.vacant
    # Made by the other side this time.
    await again.links.stop()
    await until(lambda: one.links.vacant == {"two"})
    assert one.events == [("up", "two"), ("down", "two"), ("vacant", "two")] * 2


async def test_a_peer_that_fell_silent_is_given_up(make: Make) -> None:
    one = await make("one")
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        await until(lambda: ("down", "two") in one.events and ("down", "one") in two.events)
        relay.set()
        await until(lambda: one.links.node_ids and two.links.node_ids)


async def test_who_did_not_answer_is_known_for_that_until_a_new_link(make: Make) -> None:
    told: list[frozenset[str]] = []
    one: Node = await make("one", on_unanswering=lambda: told.append(one.links.unanswering))
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        await until(lambda: ("down", "two") in one.events)
        assert told[-1] == one.links.unanswering == {"two"}
        relay.set()
        await until(lambda: not told[-1])
        assert one.links.node_ids == ("two",)


async def test_looks_without_an_answer_are_counted_on_when_the_link_ends(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The looks are those of the test.
    monkeypatch.setattr("sprawl.cluster.links.links.LINK_LOOK_S", 3_600)
    told: list[frozenset[str]] = []
    one: Node = await make("one", on_unanswering=lambda: told.append(one.links.unanswering))
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        one.links.in_doubt = True
        for _ in range(LINK_UNANSWERED_LOOKS_MAX):
            one.links.look()
        assert ("down", "two") in one.events, "in doubt a link ends before its peer is unanswering"
        assert not told
        one.links.look()
        assert told == [{"two"}]


@contextlib.asynccontextmanager
async def _relay(target: tuple[str, int]) -> AsyncIterator[tuple[tuple[str, int], asyncio.Event]]:
    """A way to the target that swallows everything while the event is not set."""
    is_open = asyncio.Event()
    is_open.set()
    tasks: set[asyncio.Task[None]] = set()

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65_536):
                if is_open.is_set():
                    writer.write(data)
        except OSError:
            pass
        finally:
            writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection(*target)
        tasks.update(map(asyncio.create_task, (pump(reader, there[1]), pump(there[0], writer))))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname(), is_open
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_a_node_that_is_not_wanted_is_not_dialed_again(pair: tuple[Node, Node]) -> None:
    one, two = pair
    one.links.forget("two")
    assert one.links.node_ids == ()
    await until(lambda: not two.links.node_ids)
    assert "two" not in one.links._peers


async def test_a_seed_is_asked_by_its_address_alone(make: Make) -> None:
    one, two = await make("one", cluster=""), await make("two")
    assert await one.ask(two, b"let me in") == b"one:let me in"
    assert one.events == two.events == []
    one.links.join("c1")
    one.connect(two)
    await until(lambda: one.links.node_ids)


async def test_a_question_on_another_channel_than_join_is_refused(make: Make) -> None:
    one, two = await make("one"), await make("two")
    connection = await one.links._open(two.address, is_ask=True)
    await connection.up
    with pytest.raises(SprawlError, match="nobody here answers"):
        await connection.call(Channel.RAFT, b"", T)
    connection.send(Channel.RAFT, b"vote")
    await until(lambda: not two.links._strangers)
    assert two.got == []


async def test_our_own_address_is_known_as_such(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one = await make("one")
    assert reason(await one.ask(one)) == "self"
    await until(lambda: not one.links._strangers)
    assert "the node itself" not in caplog.text


async def test_another_node_at_our_own_address_is_told(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one = await make("one")
    one.links.connect("two", one.address)
    await until(lambda: "the address is that of the node itself" in caplog.text)


async def test_an_address_that_nobody_has_is_a_named_error(make: Make) -> None:
    one = await make("one")
    for address in (("127.0.0.1", 1), ("no-such-host.invalid", 7946)):
        with pytest.raises(ConnectionFailed):
            await one.links.ask(address, b"", T)


async def test_a_wrong_secret_is_told_and_logged_on_both_sides(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one", ring=KeyRing([b"other"])), await make("two")
    one.connect(two)
    await until(lambda: caplog.text.count("SPRAWL_CLUSTER_SECRET must be the same") >= 2)
    assert reason(await one.ask(two)) == "wrong_secret"
    assert one.events == two.events == []
    # Tries go on, lines do not.
    assert caplog.text.count("SPRAWL_CLUSTER_SECRET must be the same") == 2
    assert "other" not in caplog.text.replace("the other", "")


async def test_another_cluster_is_refused(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    one, two, three = (
        await make("one", cluster="c2"),
        await make("two"),
        await make("3", cluster=""),
    )
    # Who looks for it, it may ask.
    assert await one.ask(two) == b"one:hello"
    one.connect(two)
    three.connect(two)
    await until(lambda: caplog.text.count("belong to different clusters") >= 2)
    assert one.events == two.events == three.events == []


async def test_a_node_without_a_cluster_yet_is_let_in_once_it_has_one(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two", cluster="")
    one.connect(two)
    assert await one.ask(two) == b"one:hello"
    assert one.events == []
    two.links.join("c1")
    await until(lambda: one.events == [("up", "two")])
    assert "No link" not in caplog.text


async def test_a_removed_node_is_told_so_and_may_ask_to_come_anew(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two", is_removed=lambda node_id: node_id == "one")
    one.connect(two)
    await until(lambda: "the node was removed from the cluster" in caplog.text)
    assert one.events == two.events == []
    assert await one.ask(two, b"let me in") == b"one:let me in"


async def test_another_node_at_the_address_is_not_taken_for_the_one_wanted(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two")
    one.links.connect("three", two.address)
    await until(lambda: "another node than expected" in caplog.text)
    assert one.events == two.events == []


async def test_a_copy_of_a_node_is_refused_while_the_node_lives(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two")
    two.connect(one)
    await until(lambda: one.links.node_ids)
    told: list[tuple[str, float]] = []
    copy = await make("two", boot=2, on_rival=lambda *what: told.append(what))
    copy.connect(one)
    await until(lambda: "another node with the same node id" in caplog.text)
    # It is told by whom, and for how long.
    await until(lambda: len(told) > 1)
    assert [node_id for node_id, _ in told] == ["one", "one"]
    assert told[0][1] == 0 < told[1][1]
    assert one.links.boot("two") == 1
    assert await two.links.call("one", Channel.TABLE, b"x", T) == b"two:x"
    assert (copy.events, one.events) == ([], [("up", "two")])
    # The copy keeps trying, and is let in once the other is gone.
    await two.links.stop()
    await until(lambda: copy.events)


async def test_a_newer_start_at_the_same_address_takes_the_link_over(make: Make) -> None:
    one = await make("one")
    old = await make("two", advertised=("10.0.0.2", 7946))
    old.connect(one)
    await until(lambda: one.links.node_ids)
    old.links.connect("one", ("127.0.0.1", 1))  # it does not come back
    new = await make("two", boot=2, advertised=("10.0.0.2", 7946))
    new.connect(one)
    await until(lambda: new.links.node_ids)
    await until(lambda: old.events[-1] == ("down", "one"))
    assert one.events == [("up", "two"), ("down", "two"), ("up", "two")]


async def test_without_a_secret_only_this_host_is_let_in(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    none = KeyRing()
    one, two = await make("one", ring=none), await make("two", ring=none)
    assert await one.ask(two) == b"one:hello"
    monkeypatch.setattr(Here, "has", lambda *_: False)
    assert reason(await one.ask(two)) == "no_secret"
    secret = await make("three", ring=SECRET)
    assert reason(await secret.ask(two)) == "no_secret"
    assert reason(await two.ask(secret)) == "no_secret"
    one.connect(two)
    await until(lambda: caplog.text.count("set SPRAWL_CLUSTER_SECRET to the same value") >= 2)
    insecure = [await make(name, ring=none, is_insecure=True) for name in ("four", "five")]
    assert await insecure[0].ask(insecure[1]) == b"four:hello"


@pytest.fixture
def traced() -> Iterator[None]:
    """What Python allocates is counted: of resident memory the kernel takes some, and gives it back."""
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.usefixtures("traced")
async def test_garbage_on_the_port_harms_nobody(
    pair: tuple[Node, Node], caplog: pytest.LogCaptureFixture
) -> None:
    one, _ = pair
    rng = random.Random(7)

    async def throw(data: bytes) -> None:
        _, writer = await asyncio.open_connection(*one.address)
        with contextlib.suppress(OSError):
            writer.write(data)
            await writer.drain()
        writer.transport.abort()

    async def round_() -> None:
        starts = (b"", b"SPRL", b"SPRL\x01\x00\xff\xff", b"GET / HTTP/1.1\r\n", b"\x16\x03\x01")
        await asyncio.gather(*(throw(s + rng.randbytes(100_000)) for s in starts * 4))

    for _ in range(10):
        await round_()
    await until(lambda: not one.links._strangers)
    before, _ = tracemalloc.get_traced_memory()
    for _ in range(50):
        await round_()
    await until(lambda: not one.links._strangers)
    gc.collect()
    # Of the 100 MB that were sent.
    assert tracemalloc.get_traced_memory()[0] - before < 8 * 2**20
    assert caplog.text.count("No link with") == 1
    assert await one.links.call("two", Channel.TABLE, b"x", T) == b"one:x"


async def test_silent_strangers_do_not_keep_others_out(pair: tuple[Node, Node]) -> None:
    one, two = pair
    silent = [socket.create_connection(one.address) for _ in range(LINK_STRANGERS_MAX + 20)]
    try:
        await until(lambda: len(one.links._strangers) == LINK_STRANGERS_MAX)
        assert await two.ask(one) == b"two:hello"
        assert len(one.links._strangers) <= LINK_STRANGERS_MAX
    finally:
        for held in silent:
            held.close()


async def test_a_peer_that_does_not_read_costs_bounded_memory(make: Make) -> None:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids and two.links.node_ids)
    two.links._links["one"]._transport.pause_reading()  # type: ignore[union-attr]
    connection = one.links._links["two"]
    sent = 0
    while one.links.send("two", Channel.FORWARD, bytes(100_000)):
        sent += 100_000
        await asyncio.sleep(0)
    assert sent <= CREDIT[Channel.FORWARD] + 100_000
    assert connection._transport is not None
    assert connection._transport.get_write_buffer_size() < 4 * 2**20
    await until(lambda: ("down", "two") in one.events)


async def test_what_is_open_at_a_stop_ends(pair: tuple[Node, Node]) -> None:
    one, two = pair
    waiting = one.links.call("two", Channel.FORWARD, b"slow for ever", T)
    await one.links.stop()
    with pytest.raises(ConnectionFailed):
        await waiting
    await until(lambda: two.events == [("up", "one"), ("down", "one")])


async def test_a_question_whose_time_ends_while_it_connects_leaves_nothing(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a machine that gives the processor to others right then."""
    address: queue.SimpleQueue[tuple[str, int]] = queue.SimpleQueue()
    ends = threading.Event()

    async def answer() -> None:
        other = await Node("other").start()
        address.put(other.address)
        while not ends.is_set():
            await asyncio.sleep(0.01)
        await other.links.stop()

    thread = threading.Thread(target=uvloop.run, args=(answer(),))
    thread.start()
    one = await make("one")
    made = Connection.connection_made

    def stands_still(connection: Connection, transport: asyncio.BaseTransport) -> None:
        made(connection, transport)
        if connection.is_ask and connection.is_dialer:
            time.sleep(0.6)

    monkeypatch.setattr(Connection, "connection_made", stands_still)
    with pytest.raises(Timeout):
        await one.links.ask(address.get(), b"hello", 0.3)
    (looking,) = (task for task in asyncio.all_tasks() if task.get_name() == "links.look")
    done, _ = await asyncio.wait([looking], timeout=5 * LINK_LOOK_S)
    ends.set()
    thread.join()
    assert not done


async def test_a_port_that_was_connected_to_itself_is_free_at_once(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await make("one")
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        address = gone.getsockname()
    # As the kernel may do it for a port of its range.
    loop = asyncio.get_running_loop()
    dial = partial(loop.create_connection, local_addr=address)
    monkeypatch.setattr(loop, "create_connection", dial)
    one.links.connect("two", address)
    await until(lambda: one.events)
    assert one.events == [("vacant", "two")]
    one.links.forget("two")
    monkeypatch.undo()
    two = await make("two", port=address[1])
    one.connect(two)
    await until(lambda: one.links.node_ids)
