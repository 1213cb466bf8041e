"""The replication driver, over real peer connections."""

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from sprawl._native import Engine, SlotTable
from sprawl.broker.topics.config import put_topic
from sprawl.cluster.control import ClusterState, levels
from sprawl.cluster.control.commands import Member, SetFeatureLevel
from sprawl.cluster.placement import PlacedNode
from sprawl.cluster.replication import Replication
from sprawl.cluster.replication.drivers import admission_rpc
from sprawl.cluster.replication.drivers import replication as driver
from sprawl.errors import LinkBroken, Unavailable
from sprawl.limits import REPLICA_IDLE_TICKS, REPLICA_MESSAGE_BYTES, SLOTS_COUNT
from sprawl.rpc.channels import Channel
from tests.support.fakes.linked_nodes import Node, spawn, until


def replication_of(node: Node, **members: object) -> Replication:
    """Create a driver on a node's links, with an empty fake log that has the given attributes."""
    engine = Engine(
        memory_bytes_max=16 << 20,
        chunk_bytes=1 << 20,
        dedup_keys_max=1_000,
        topics_max=100,
        seed=1,
        node_id="a",
        disk_lsn=0,
    )
    log = SimpleNamespace(
        engine=engine,
        replicas=engine.replicas,
        is_lost=False,
        has_lost_log=False,
        may_lack_entries=False,
        bucket_failover_nodes=frozenset(),
        is_volatile=False,
        snapshots=Mock(
            bytes_per_second=0,
            saved_state=b"",
            is_lost=False,
            corrupt_slots=lambda: 0,
            repairs=Mock(repair_batches=AsyncMock(), **{"quarantined.is_repairing": False}),
        ),
        commits=Mock(),
        head_lsn=0,
        identity=b"",
        replication_error=AsyncMock(return_value=""),
        binding_conflict=AsyncMock(return_value=""),
        **{"ownership": Mock(run=AsyncMock())} | members,
    )
    return Replication(
        node.node_id,
        log,
        node.links,
        now_ns=time.time_ns,
        routes=Mock(set_table=engine.set_slots),
        propose_command=AsyncMock(),
        spawn=spawn,
        transfer_raft_leadership=Mock(),
    )


def state_of(table: SlotTable) -> ClusterState:
    """Return the coordinator's state, in which the replicas of slot 0 are the placed nodes."""
    members = {name: Member(name, "h", 1, 2, 1) for name in table.members}
    placed = tuple(PlacedNode(table.members[at], "", "") for at in table.replicas(0))
    return ClusterState("a", "c1", members, table, leader_id="a", placement=placed)


async def test_request_is_retried_after_a_non_utf8_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver, "_INVITE_S", 0.01)
    nodes = [await Node(name).start() for name in "abc"]
    coordinator, *others = nodes
    asked: list[str] = []

    def response(_: str, request: bytes) -> bytes:
        asked.append(request.hex())
        return b"\xff"

    for node in others:
        node.links.on_request(Channel.ACKS, response)
        coordinator.connect(node)
    replication = replication_of(coordinator, is_replica=False)
    table = SlotTable(["a", "b", "c"], [(0, 1, [0], 1)] * SLOTS_COUNT, 1)
    replication.update(state_of(table), ())
    for node in others:
        replication.peer_connected(node.node_id)
    running = spawn("replication", replication.run())
    try:
        await until(lambda: len(asked) > 4 or running.done())
        assert not running.done()
    finally:
        running.cancel()
        for node in nodes:
            await node.links.stop()


async def test_unassigned_node_is_invited_to_replace_a_removed_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver, "_INVITE_S", 0.01)
    monkeypatch.setattr(driver, "REPLICA_TICK_S", 0.01)
    nodes = [await Node(name).start() for name in "abd"]
    coordinator, *others = nodes
    asked: dict[str, set[bytes]] = {"b": set(), "d": set()}

    def responder(name: str) -> Callable[[str, bytes], bytes]:
        def response(_: str, request: bytes) -> bytes:
            asked[name].add(request)
            return b""

        return response

    for name, node in zip("bd", others, strict=True):
        node.links.on_request(Channel.ACKS, responder(name))
        coordinator.connect(node)
    replication = replication_of(
        coordinator,
        is_replica=False,
        become_replica=AsyncMock(),
        become_coordinator=Mock(),
        on_replicated=Mock(),
    )
    # The third replica was removed, and another node has joined.
    table = SlotTable(["a", "b", "d"], [(0, 1, [0, 1], 0b11)] * SLOTS_COUNT, 1)
    replication.update(state_of(table), ())
    for node in others:
        replication.peer_connected(node.node_id)
    running = spawn("replication", replication.run())
    try:
        await until(lambda: admission_rpc._REPLICATE in asked["d"] or running.done())
        assert not running.done()
        assert not asked["b"]
    finally:
        running.cancel()
        for node in nodes:
            await node.links.stop()


@pytest.mark.parametrize(
    ("peer", "grown_bytes", "is_throttled"),
    [
        ("d", 1_000, True),
        pytest.param("b", 1_000, False, id="a replica"),
        pytest.param("d", 0, False, id="no traffic"),
        pytest.param("d", REPLICA_MESSAGE_BYTES, False, id="heavy traffic"),
    ],
)
async def test_spare_node_is_throttled_only_under_light_traffic(
    peer: str, grown_bytes: int, is_throttled: bool
) -> None:
    coordinator = await Node("a").start()
    try:
        replication = replication_of(coordinator, is_replica=True, on_replicated=Mock())
        table = SlotTable(list("abcd"), [(0, 1, [0, 1, 2], 0b111)] * SLOTS_COUNT, 1)
        replication.update(ClusterState("a", "c1", table=table, leader_id="a"), ())
        replication.peer_connected(peer)
        replication.replicator.streams.set_throttled = set_throttled = Mock()
        replication._storage.head_lsn = grown_bytes
        replication._catch_up.tick()
        set_throttled.assert_called_once_with([peer] if is_throttled else [])
    finally:
        await coordinator.links.stop()


@pytest.mark.medium
@pytest.mark.parametrize("event", ["disconnect", "publish", "dead node", "draining node"])
async def test_idle_node_skips_ticks_until_something_happens(
    event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver, "REPLICA_TICK_S", 0.001)
    monkeypatch.setattr(driver, "REPLICA_IDLE_TICK_INTERVAL", 10**7)
    node = await Node("a").start()
    replication = replication_of(
        node, is_replica=False, is_shared=True, become_coordinator=Mock(), on_replicated=Mock()
    )
    context = replication.replicator.context
    state = state_of(SlotTable(list("abc"), [(0, 1, [0, 1, 2], 0b111)] * SLOTS_COUNT, 1))

    async def runs_without_sleep(count: int) -> bool:
        before = context.ticks
        async with asyncio.timeout(60):
            for _ in range(count):
                await replication._wait_for_tick()
                replication._tick()
        return context.ticks - before == count

    try:
        replication.update(state, ())
        for name in "bc":
            replication.peer_connected(name)
        assert await runs_without_sleep(REPLICA_IDLE_TICKS + 1)
        sleeping = spawn("sleep", replication._wait_for_tick())
        await asyncio.wait([sleeping], timeout=0.05)
        assert not sleeping.done()
        if event == "disconnect":
            replication.peer_disconnected("b")
        elif event == "publish":
            engine = replication._storage.engine
            engine.publish_json("t", b'{"payload": "x"}', time.time_ns())
            engine.end_tick(time.time_ns())
            replication._flushes.on_log_progress()
        elif event == "dead node":
            replication.update(state, {"b"})
        else:
            members = {**state.members, "b": Member("b", "h", 1, 2, 1, state="draining")}
            replication.update(replace(state, members=members), ())
        # None of these conditions resolves, so their timeouts must keep running at full speed.
        await until(sleeping.done)
        assert await runs_without_sleep(2 * REPLICA_IDLE_TICKS)
    finally:
        await node.links.stop()


async def test_quorum_level_is_enabled_on_first_use() -> None:
    node = await Node("a").start()
    replication = replication_of(
        node, is_replica=False, is_shared=True, become_coordinator=Mock(), on_replicated=Mock()
    )
    agree, engine = replication._propose_command, replication._storage.engine  # type: ignore[attr-defined]
    assert isinstance(agree, AsyncMock)
    table = SlotTable(["a", "b", "c"], [(0, 1, [0, 1, 2], 0b111)] * SLOTS_COUNT, 1)

    def learn(level: int) -> None:
        members = {name: Member(name, "h", 1, 1, 1, levels.SHARDING) for name in "abc"}
        state = ClusterState(
            "a", "c1", members=members, table=table, feature_level=level, leader_id="a"
        )
        replication.update(state, ())

    try:
        learn(1)
        await until(lambda: replication.may_balance)
        replication._enable_quorum_if_requested()
        with pytest.raises(Unavailable, match="level quorum"):
            put_topic(engine, "t", {"durability": "quorum"})
        for _ in range(5):
            await asyncio.sleep(0)
        assert not agree.called
        replication._enable_quorum_if_requested()
        await until(lambda: agree.called)
        agree.assert_called_once_with(SetFeatureLevel(levels.QUORUM))
        learn(levels.QUORUM)
        assert engine.ask_quorum()
    finally:
        await node.links.stop()


async def test_leader_changes_update_served_slots_and_suspend_retention() -> None:
    node = await Node("a").start()
    calls: list[int | str] = []
    ownership = Mock(
        run=AsyncMock(),
        lead=lambda slots: calls.append(len(slots)),
        suspend_retention=lambda: calls.append("suspend retention"),
    )
    replication = replication_of(
        node,
        is_replica=True,
        is_shared=True,
        ownership=ownership,
        become_coordinator=lambda: calls.append("become coordinator"),
        resign_coordinator=lambda: calls.append("resign"),
        on_replicated=Mock(),
    )

    def agree(led: range, epoch: int, replicas: Sequence[int] = (0, 1, 2)) -> list[int | str]:
        """Apply a table in which a leads ``led`` and b the rest, and return the callbacks made."""
        entries = [(int(at not in led), epoch, list(replicas), 0b111) for at in range(SLOTS_COUNT)]
        table = SlotTable(["a", "b", "c", "d"], entries, epoch)
        calls.clear()
        replication.update(ClusterState("a", "c1", table=table, leader_id="b"), ())
        return calls

    try:
        assert agree(range(0), 1) == [0]
        replication.replicator.metadata_caught_up()
        assert agree(range(1, 11), 2) == ["suspend retention", 10]
        assert agree(range(1, 11), 3) == [], "a next epoch of the same leaders changes nothing"
        assert agree(range(5), 4) == ["suspend retention", 4, 5, "become coordinator"]
        assert agree(range(0), 5) == ["suspend retention", 0, "resign"]
        for name, expected in (("c", []), ("b", ["suspend retention"])):
            calls.clear()
            replication.peer_disconnected(name)
            assert calls == expected, "only leaders send subscription records"
        # Without assignments, the node no longer receives subscription records.
        assert agree(range(0), 6, (1, 2, 3)) == ["suspend retention"]
        await until(lambda: ownership.run.await_count == 1)
    finally:
        await node.links.stop()


async def test_unknown_message_type_is_ignored_but_a_malformed_message_is_not(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = await Node("a").start()
    try:
        replication = replication_of(
            node,
            is_replica=False,
            become_coordinator=Mock(),
            on_replicated=Mock(),
            resign_coordinator=Mock(),
        )
        table = SlotTable(["a", "b"], [(0, 1, [0, 1], 0b11)] * SLOTS_COUNT, 1)
        replication.update(state_of(table), ())
        for _ in range(2):
            replication._receive("b", b"\1\xc8\0\0from a later version")
        assert caplog.text.count("does not know type 200") == 1
        with pytest.raises(LinkBroken):
            replication._receive("b", b"\1\3\0\0truncated")
    finally:
        await node.links.stop()
