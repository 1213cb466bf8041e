"""Links over real sockets: delivery, reconnection and admission."""

import asyncio
import contextlib
import gc
import os
import queue
import random
import socket
import struct
import threading
import time
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop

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
    LINK_HEARTBEAT_S,
    LINK_REQUESTS_MAX,
    LINK_RETRY_S_MIN,
    LINK_STALL_S,
    LINK_UNACKED_HEARTBEATS_MAX,
    LINK_UNAUTHENTICATED_MAX,
)
from sprawl.rpc.channels import Channel
from sprawl.security import KeyRing, LocalAddresses
from tests.models.link import CREDIT
from tests.support.fakes.linked_nodes import SECRET, Node, T, until
from tests.unit.cluster.links.in_memory import KEYS, ONE, key_material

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
    # A connection that was being accepted needs a few iterations to see that its peer has closed.
    for _ in range(10):
        await asyncio.sleep(0)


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


async def test_both_ends_count_traffic_bytes(pair: tuple[Node, Node]) -> None:
    before = [node.links.traffic.total_bytes for node in pair]
    await pair[0].links.call("two", Channel.FORWARD, bytes(10_000), T)
    after = [node.links.traffic.total_bytes for node in pair]
    assert all(20_000 < b - a < 21_000 for a, b in zip(before, after, strict=True))


async def test_each_caller_gets_its_own_response(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    bodies = [b"%d" % n for n in range(500)] + [b"slow %d" % n for n in range(50)]
    calls = [one.links.call("two", Channel.FORWARD, body, T) for body in bodies]
    answers = await asyncio.gather(*calls)
    assert answers == [b if b.startswith(b"slow") else b"one:" + b for b in bodies]
    assert await one.links.call("two", Channel.FORWARD, b"future", T) == b"later"


async def test_calls_in_one_loop_iteration_share_one_write(
    pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = pair
    writes = []
    connection = one.links._links["two"]
    transport = connection._transport
    counting = Mock(wraps=transport, write=lambda data: writes.append(1) or transport.write(data))
    monkeypatch.setattr(connection, "_transport", counting)
    await asyncio.gather(*(one.links.call("two", Channel.FORWARD, b"x", T) for _ in range(64)))
    assert len(writes) == 1


async def test_flush_writes_before_the_loop_iteration_ends(pair: tuple[Node, Node]) -> None:
    one, two = pair
    link = one.links._links["two"]._link
    assert link is not None
    assert one.links.send("two", Channel.RAFT, b"x")
    assert link.unsent_bytes
    one.links.flush("two")
    assert not link.unsent_bytes
    one.links.flush("nobody")
    await until(lambda: two.got == [("one", b"x")])


async def test_large_response_arrives_intact(pair: tuple[Node, Node]) -> None:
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
async def test_handler_error_is_raised_in_the_caller(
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


async def test_oversized_response_fails_the_call(pair: tuple[Node, Node]) -> None:
    one, two = pair
    two.links.on_request(Channel.FORWARD, lambda _, __: bytes(LINK_BODY_BYTES_MAX + 1))
    with pytest.raises(SprawlError, match="link_body_bytes_max"):
        await one.links.call("two", Channel.FORWARD, b"", T)


async def test_call_without_a_response_times_out(pair: tuple[Node, Node]) -> None:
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


async def test_requests_above_the_limit_are_rejected_locally(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    call = one.links.call
    open_ = [call("two", Channel.FORWARD, b"slow for ever", T) for _ in range(LINK_REQUESTS_MAX)]
    with pytest.raises(Unavailable, match="link_requests_max"):
        call("two", Channel.TABLE, b"", T)
    for answer in open_:
        answer.cancel()


async def test_blocked_sender_is_notified_of_new_credit(pair: tuple[Node, Node]) -> None:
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
    # Both ends belong to the same connection, and no link went down.
    for node in nodes:
        for other_id, link in node.links._links.items():
            other = nodes[names.index(other_id)].links._links[node.node_id]
            assert _ends(link) == tuple(reversed(_ends(other)))
        assert sorted(node.events) == [("up", name) for name in names if name != node.node_id]


def _ends(connection: Any) -> tuple[object, object]:
    transport = connection._transport
    return transport.get_extra_info("sockname"), transport.get_extra_info("peername")


async def test_own_dial_is_abandoned_only_after_the_peer_authenticates(make: Make) -> None:
    node = await make("two")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node.links.connect("one", silent.getsockname())
        await until(lambda: node.links.dialer.peers["one"].dial)
        dial = node.links.dialer.peers["one"].dial
        reader, writer = await asyncio.open_connection(*node.address)
        dialer = Dialer(ONE, KEYS, key_material(1))
        writer.write(dialer.dial())
        head = await reader.readexactly(HEAD.size)
        _, _, proof = dialer.accepted(await reader.readexactly(HEAD.unpack(head)[-1]))
        assert dial is not None
        assert dial.stage is Stage.HANDSHAKE
        writer.write(proof)
        await until(lambda: dial.stage is Stage.CLOSED)
        assert reason(dial.error) == "duplicate"
        writer.close()
        await writer.wait_closed()


async def test_timed_out_requests_still_count_against_the_limit(pair: tuple[Node, Node]) -> None:
    one, _ = pair
    call = one.links.call
    late = [call("two", Channel.FORWARD, b"slow for ever", 0.01) for _ in range(LINK_REQUESTS_MAX)]
    results = await asyncio.gather(*late, return_exceptions=True)
    assert {type(result) for result in results} == {Timeout}
    with pytest.raises(Unavailable):
        call("two", Channel.FORWARD, b"", T)
    assert one.links.send("two", Channel.FORWARD, b"still up")


async def test_broken_link_reconnects(pair: tuple[Node, Node]) -> None:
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


async def test_unreachable_node_is_retried_with_backoff(make: Make) -> None:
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
    # Jitter shortens each delay by at most half.
    assert tries[-1] - tries[0] >= LINK_RETRY_S_MIN * (1 + 2 + 4 + 8) / 2


async def test_retry_delays_are_jittered(make: Make) -> None:
    links = (await make("one")).links
    pauses = {links.dialer._jittered_backoff_s(1) for _ in range(10)}
    assert len(pauses) == 10
    assert all(0.5 <= pause_s <= 1 for pause_s in pauses)


async def test_restarted_node_is_reconnected(make: Make) -> None:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids)
    await two.links.stop()
    await until(lambda: not one.links.node_ids)
    again = await make("two", boot=2, port=two.address[1])
    await until(lambda: one.links.node_ids and again.links.node_ids)


async def test_stopped_node_is_reported_as_not_listening_until_it_returns(make: Make) -> None:
    one, two = await make("one"), await make("two")
    one.connect(two)
    await until(lambda: one.links.node_ids)
    assert not one.links.dialer.not_listening
    await two.links.stop()
    await until(lambda: one.links.dialer.not_listening == {"two"})
    again = await make("two", boot=2, port=two.address[1])
    await until(lambda: one.links.node_ids and again.links.node_ids)
    assert not one.links.dialer.not_listening
    # This time the other side dials.
    await again.links.stop()
    await until(lambda: one.links.dialer.not_listening == {"two"})
    assert one.events == [("up", "two"), ("down", "two"), ("vacant", "two")] * 2


@pytest.mark.medium
async def test_link_to_a_silent_peer_is_closed(make: Make) -> None:
    one = await make("one")
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        await until(lambda: ("down", "two") in one.events and ("down", "one") in two.events)
        relay.set()
        await until(lambda: one.links.node_ids and two.links.node_ids)


@pytest.mark.medium
async def test_peer_stays_unresponsive_until_it_has_a_new_link(make: Make) -> None:
    reported: list[frozenset[str]] = []
    one: Node = await make("one", on_unresponsive=lambda: reported.append(one.links.unresponsive))
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        await until(lambda: ("down", "two") in one.events)
        assert reported[-1] == one.links.unresponsive == {"two"}
        relay.set()
        await until(lambda: not reported[-1])
        assert one.links.node_ids == ("two",)


async def test_stalled_node_reads_a_response_before_it_times_the_request_out(
    pair: tuple[Node, Node],
) -> None:
    response = pair[0].links.call("two", Channel.FORWARD, b"x", 0.01)
    asyncio.get_running_loop().call_soon(time.sleep, 1.5 * LINK_STALL_S)
    assert await response == b"one:x"


async def test_missed_heartbeats_keep_counting_after_the_link_closes(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test triggers heartbeats itself.
    monkeypatch.setattr("sprawl.cluster.links.links.LINK_HEARTBEAT_S", 3_600)
    reported: list[frozenset[str]] = []
    one: Node = await make("one", on_unresponsive=lambda: reported.append(one.links.unresponsive))
    two = await make("two")
    async with _relay(two.address) as (address, relay):
        one.links.connect("two", address)
        await until(lambda: one.links.node_ids and two.links.node_ids)
        relay.clear()
        # With two voters, the node would presume that it is isolated, and count extra heartbeats.
        one.links.set_raft_roles(None, frozenset({"one", "two", "three"}))
        for _ in range(LINK_UNACKED_HEARTBEATS_MAX):
            one.links.heartbeat()
        assert ("down", "two") in one.events, "in doubt a link ends before its peer is unresponsive"
        assert not reported
        one.links.heartbeat()
        assert reported == [{"two"}]


@contextlib.asynccontextmanager
async def _relay(target: tuple[str, int]) -> AsyncIterator[tuple[tuple[str, int], asyncio.Event]]:
    """Run a TCP proxy to ``target`` that drops all data while the event is clear."""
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


async def test_forgotten_node_is_not_redialed(pair: tuple[Node, Node]) -> None:
    one, two = pair
    one.links.forget("two")
    assert one.links.node_ids == ()
    await until(lambda: not two.links.node_ids)
    assert "two" not in one.links.dialer.peers


async def test_one_shot_request_needs_only_an_address(make: Make) -> None:
    one, two = await make("one", cluster=""), await make("two")
    assert await one.call_address(two, b"let me in") == b"one:let me in"
    assert one.events == two.events == []
    one.links.join("c1")
    one.connect(two)
    await until(lambda: one.links.node_ids)


async def test_one_shot_request_outside_the_join_channel_is_rejected(make: Make) -> None:
    one, two = await make("one"), await make("two")
    connection = await one.links._open(two.address, is_one_shot=True)
    await connection.up
    with pytest.raises(SprawlError, match="no handler for requests"):
        await connection.call(Channel.RAFT, b"", T)
    connection.send(Channel.RAFT, b"vote")
    await until(lambda: not two.links._pending_connections)
    assert two.got == []


async def test_request_to_own_address_is_detected_without_a_warning(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one = await make("one")
    assert reason(await one.call_address(one)) == "self"
    await until(lambda: not one.links._pending_connections)
    assert "its own address" not in caplog.text


async def test_dialing_a_peer_at_own_address_is_logged(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one = await make("one")
    one.links.connect("two", one.address)
    await until(lambda: "the node connected to its own address" in caplog.text)


async def test_unreachable_address_fails_the_request(make: Make) -> None:
    one = await make("one")
    for address in (("127.0.0.1", 1), ("no-such-host.invalid", 7946)):
        with pytest.raises(ConnectionFailed):
            await one.links.call_address(address, b"", T)


async def test_wrong_secret_is_logged_on_both_sides(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one", ring=KeyRing([b"other"])), await make("two")
    one.connect(two)
    await until(lambda: caplog.text.count("SPRAWL_CLUSTER_SECRET must be the same") >= 2)
    assert reason(await one.call_address(two)) == "wrong_secret"
    assert one.events == two.events == []
    # Retries continue but are not logged again.
    assert caplog.text.count("SPRAWL_CLUSTER_SECRET must be the same") == 2
    assert "other" not in caplog.text.replace("the other", "")


async def test_link_from_another_cluster_is_rejected(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two, three = (
        await make("one", cluster="c2"),
        await make("two"),
        await make("3", cluster=""),
    )
    # One-shot requests are allowed across clusters.
    assert await one.call_address(two) == b"one:hello"
    one.connect(two)
    three.connect(two)
    await until(lambda: caplog.text.count("belong to different clusters") >= 2)
    assert one.events == two.events == three.events == []


async def test_node_gets_a_link_only_once_it_has_a_cluster(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two", cluster="")
    one.connect(two)
    assert await one.call_address(two) == b"one:hello"
    assert one.events == []
    two.links.join("c1")
    await until(lambda: one.events == [("up", "two")])
    assert "No link" not in caplog.text


async def test_removed_node_is_rejected_but_may_ask_to_rejoin(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two", is_removed=lambda node_id: node_id == "one")
    one.connect(two)
    await until(lambda: "the node was removed from the cluster" in caplog.text)
    assert one.events == two.events == []
    assert await one.call_address(two, b"let me in") == b"one:let me in"


async def test_unexpected_node_at_the_dialed_address_is_rejected(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two")
    one.links.connect("three", two.address)
    await until(lambda: "a different node is listening" in caplog.text)
    assert one.events == two.events == []


async def test_copy_of_a_running_node_is_rejected(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = await make("one"), await make("two")
    two.connect(one)
    await until(lambda: one.links.node_ids)
    reported: list[tuple[str, float]] = []
    copy = await make("two", boot=2, on_id_conflict=lambda *what: reported.append(what))
    copy.connect(one)
    await until(lambda: "another node with the same node id" in caplog.text)
    # The callback reports which peer rejects it, and for how long.
    await until(lambda: len(reported) > 1)
    assert [node_id for node_id, _ in reported] == ["one", "one"]
    assert reported[0][1] == 0 < reported[1][1]
    assert one.links.boot("two") == 1
    assert await two.links.call("one", Channel.TABLE, b"x", T) == b"two:x"
    assert (copy.events, one.events) == ([], [("up", "two")])
    # The copy keeps retrying, and is admitted once the original has stopped.
    await two.links.stop()
    await until(lambda: copy.events)


async def test_newer_boot_at_the_same_address_replaces_the_link(make: Make) -> None:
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


async def test_only_local_peers_are_admitted_without_a_secret(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    none = KeyRing()
    one, two = await make("one", ring=none), await make("two", ring=none)
    assert await one.call_address(two) == b"one:hello"
    monkeypatch.setattr(LocalAddresses, "has", lambda *_: False)
    assert reason(await one.call_address(two)) == "no_secret"
    secret = await make("three", ring=SECRET)
    assert reason(await secret.call_address(two)) == "no_secret"
    assert reason(await two.call_address(secret)) == "no_secret"
    one.connect(two)
    await until(lambda: caplog.text.count("set SPRAWL_CLUSTER_SECRET to the same value") >= 2)
    insecure = [await make(name, ring=none, is_insecure=True) for name in ("four", "five")]
    assert await insecure[0].call_address(insecure[1]) == b"four:hello"


@pytest.fixture
def traced() -> Iterator[None]:
    """Trace Python allocations, because resident memory is too noisy to compare."""
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.long
@pytest.mark.usefixtures("traced")
async def test_garbage_on_the_port_does_not_affect_links(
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
    await until(lambda: not one.links._pending_connections)
    before, _ = tracemalloc.get_traced_memory()
    for _ in range(50):
        await round_()
    await until(lambda: not one.links._pending_connections)
    gc.collect()
    # Compare with the 100 MB that were sent.
    assert tracemalloc.get_traced_memory()[0] - before < 8 * 2**20
    assert caplog.text.count("No link with") == 1
    assert await one.links.call("two", Channel.TABLE, b"x", T) == b"one:x"


async def test_idle_unauthenticated_connections_do_not_block_peers(pair: tuple[Node, Node]) -> None:
    one, two = pair
    silent = [socket.create_connection(one.address) for _ in range(LINK_UNAUTHENTICATED_MAX + 20)]
    try:
        await until(lambda: len(one.links._pending_connections) == LINK_UNAUTHENTICATED_MAX)
        assert await two.call_address(one) == b"two:hello"
        assert len(one.links._pending_connections) <= LINK_UNAUTHENTICATED_MAX
    finally:
        for held in silent:
            held.close()


@pytest.mark.medium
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


async def test_peer_that_left_before_the_accept_is_not_blamed_on_the_secret(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    """An overloaded node accepts connections that their dialer has already reset."""
    one = await make("one", ring=KeyRing([]))
    with socket.create_connection(one.address) as impatient:
        impatient.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert await (await make("two", ring=KeyRing([]))).call_address(one) == b"two:hello"
    assert "No link with" not in caplog.text


async def test_records_of_any_size_arrive_and_the_buffer_shrinks_again(
    pair: tuple[Node, Node],
) -> None:
    one, two = pair
    bodies = [random.Random(size).randbytes(size) for size in (4_000, 70_000, 3, 3_000_000, 5)]
    for body in bodies:
        assert one.links.send("two", Channel.FORWARD, body)
    await until(lambda: len(two.got) == len(bodies))
    assert [body for _, body in two.got] == bodies
    connection = two.links._links["one"]
    assert len(connection.get_buffer(-1)) > 64 * 1024
    for _ in range(10):
        connection._shrink_buffer()
    assert len(connection.get_buffer(-1)) == 4 * 1024


async def test_stop_fails_pending_calls(pair: tuple[Node, Node]) -> None:
    one, two = pair
    waiting = one.links.call("two", Channel.FORWARD, b"slow for ever", T)
    await one.links.stop()
    with pytest.raises(ConnectionFailed):
        await waiting
    await until(lambda: two.events == [("up", "one"), ("down", "one")])


@pytest.mark.medium
async def test_request_that_times_out_while_connecting_leaks_nothing(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate the process being descheduled just as the connection is established."""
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

    def stall(connection: Connection, transport: asyncio.BaseTransport) -> None:
        made(connection, transport)
        if connection.is_one_shot and connection.is_dialer:
            time.sleep(0.6)

    monkeypatch.setattr(Connection, "connection_made", stall)
    with pytest.raises(Timeout):
        await one.links.call_address(address.get(), b"hello", 0.3)
    (heartbeats,) = (task for task in asyncio.all_tasks() if task.get_name() == "links.heartbeat")
    done, _ = await asyncio.wait([heartbeats], timeout=5 * LINK_HEARTBEAT_S)
    ends.set()
    thread.join()
    assert not done


async def test_tcp_self_connection_frees_its_port_immediately(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await make("one")
    with socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        address = gone.getsockname()
    # The kernel can do this for a port in its ephemeral range.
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
