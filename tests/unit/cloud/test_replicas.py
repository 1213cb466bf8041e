"""The cloud tiers of two replicas: admission, commits, and failover during an upload."""

import asyncio
import re
import struct
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sprawl._native import Replicas, SegmentManifest, SlotTable, slot_of, topic_id_parse
from sprawl.clock import SystemClock
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.store.layout import DATA_PREFIX, MANIFESTS_PREFIX, cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.tier import CloudTier
from sprawl.cloud.upload.uploader import Uploader
from sprawl.errors import InvalidRequest, StartError
from sprawl.limits import SLOTS_COUNT
from sprawl.log.catalogue.segments import BINDING_STATE, CLUSTER_STATE
from sprawl.log.recovery.staged_log import install_copy
from sprawl.node.replica_storage import ReplicaStorage
from sprawl.worker.host import Worker
from tests.unit.cloud.conftest import new_store
from tests.unit.cloud.test_tier import _cloud_tier
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_copies import copied, nothing, said

TOPICS = ("a", "b", "c", "d")
EACH = 5


def lead(house: House, epoch: int, followers: list[tuple[int, bool]]) -> None:
    """Make the node the leader of all slots."""
    house.engine.set_slots(SlotTable(["n"], [(0, epoch, [0], 1)] * SLOTS_COUNT, epoch))
    slots = [(slot, epoch) for slot in range(SLOTS_COUNT)]
    Replicas(house.engine).lead(slots, followers, house.now_ns)


async def replicate(leader: House, follower: House) -> None:
    """Exchange replication messages between a leader and a follower until cancelled."""
    first, second = Replicas(leader.engine), Replicas(follower.engine)
    while True:
        for house in (leader, follower):
            house.engine.end_tick(house.now_ns)
            house.tier.committer.wake()
        if (have := second.build_position_report(0)) is not None:
            first.handle_message(0, have, leader.now_ns)
        async for body in said(leader):
            second.handle_message(0, body, follower.now_ns)
        if (took := second.build_ack(0)) is not None:
            first.handle_message(0, took, leader.now_ns)
        if (committed := first.committed(0)) is not None:
            second.handle_message(0, committed, follower.now_ns)
        await asyncio.sleep(0.005)


async def write(house: House) -> None:
    """End ticks and wake the committer until cancelled, as a node does."""
    while True:
        house.engine.end_tick(house.now_ns)
        house.tier.committer.wake()
        await asyncio.sleep(0.005)


async def until(is_reached: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not is_reached():
            await asyncio.sleep(0.005)


def is_uploaded(house: House, topic: str) -> bool:
    """Return whether a node's catalogue lists all messages of a topic."""
    topic_id = topic_id_parse(house.held(topic)["id"])
    assert topic_id is not None and house.tier.catalogue is not None
    return house.tier.catalogue.last(slot_of(topic, 0), topic_id, 0) == EACH - 1


async def damage(house: House, payload: bytes) -> None:
    """Corrupt a message on disk while the log is open."""
    path, done = house.directory / "log/data.mdb", asyncio.Event()

    def act() -> None:
        data = path.read_bytes()
        places = [found.start() for found in re.finditer(re.escape(payload), data)]
        assert places, f"{payload!r} is on disk"
        with path.open("r+b") as file:
            for place in places:
                file.seek(place)
                file.write(b"x")

    # Run between commits, because each commit can relocate the page.
    house.tier.committer.do(act, done.set)
    await done.wait()


async def cancel_tasks(*tasks: "asyncio.Task[Any]") -> None:
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def in_bucket(place: StoreLocation) -> Counter[tuple[int, int]]:
    """Count the copies of each (topic id, offset) in the bucket."""
    store, clock = new_store(place), SystemClock()
    top = cluster_prefix("0" * 32)
    listed = [info.key for info in store.page(top, Deadline(clock, 30))]
    found: Counter[tuple[int, int]] = Counter()
    keys = set()
    for key in listed:
        if key.startswith(top + MANIFESTS_PREFIX):
            manifest = SegmentManifest(store.get(key, Deadline(clock, 30)))
            keys.add(top + manifest.key)
            for topic_id, _, _, first, last, *_ in manifest.partitions:
                found.update((topic_id, offset) for offset in range(first, last + 1))
    assert keys == {key for key in listed if key.startswith(top + DATA_PREFIX)}
    store.close()
    return found


@pytest.mark.parametrize("kind", ["folder"])
async def test_node_with_a_different_bucket_cannot_become_a_replica(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1, cloud_age_s=3_600)
    house.open()
    cloud = _cloud_tier(house, worker, place)
    await cloud.open()
    assert await cloud.admission.check_claim(cloud.admission.claim) == ""
    another = "1" * 32 + cloud.admission.claim[32:]
    for claim in (another, cloud.admission.claim[:32] + "1" * 32):
        assert "is not the cluster's bucket" in await cloud.admission.check_claim(claim)
    held = [_held(house, one) for one in (cloud, None)]
    assert [one.claim for one in held] == [cloud.admission.claim.encode(), b""]
    assert [await one.binding_conflict(one.claim) for one in held] == ["", ""]
    assert (
        await held[0].binding_conflict(b"")
        == "its cloud tier is on, and that of the cluster is off"
    )
    assert await held[1].binding_conflict(held[0].claim) == (
        "its cloud tier is off, and that of the cluster is on"
    )
    with pytest.raises(InvalidRequest):
        await held[0].binding_conflict(b"what")
    await cloud.stop()
    await house.tier.stop()


def _held(house: House, cloud: CloudTier | None) -> ReplicaStorage:
    unused = Mock()
    return ReplicaStorage(house.engine, house.tier, unused, cloud=cloud)


@pytest.mark.parametrize("state", [{}, {BINDING_STATE: bytes(32)}, {CLUSTER_STATE: bytes(16)}])
async def test_replica_can_disable_the_cloud_tier_only_before_binding(
    tmp_path: Path, state: dict[bytes, bytes]
) -> None:
    house = House(tmp_path, 1)
    house.open()
    await house.tier.replica.become_replica()
    await house.tier.stop()
    house.number, house.cloud_age_s = 2, 3_600
    house.open()
    await house.tier.maintenance.put_states(state)
    await house.tier.stop()
    house.number, house.cloud_age_s = 3, None
    if state:
        with pytest.raises(StartError, match="is off here"):
            house.open()
        house.cloud_age_s = 3_600
    house.open()
    await house.tier.stop()


@pytest.mark.parametrize("cloud_age_s", [None, 3_600])
async def test_restart_clears_the_cluster_id_of_an_unreplicated_log(
    tmp_path: Path, cloud_age_s: float | None
) -> None:
    house = House(tmp_path, 1, cloud_age_s=3_600)
    house.open()
    await house.tier.maintenance.put_states({CLUSTER_STATE: bytes(16)})
    await house.tier.stop()
    house.number, house.cloud_age_s = 2, cloud_age_s
    house.open()
    assert house.tier.store.state_get(CLUSTER_STATE) is None
    await house.tier.stop()


async def test_deleted_corrupt_batch_is_remembered_after_a_restart(tmp_path: Path) -> None:
    house = House(tmp_path, 1)
    house.open()
    line = b'{"payload": "the only one"}'
    house.engine.publish_json("t", line, house.now_ns)
    writing = asyncio.ensure_future(write(house))
    await house.tier.evict_memory()
    await cancel_tasks(writing)
    await damage(house, b"the only one")
    assert not await house.tiering.has_corruption()
    assert await house.tier.maintenance.step()
    await house.tier.stop()
    house.number = 2
    house.open()
    assert await house.tiering.has_corruption()
    await house.tier.stop()


def acknowledge(house: House, *late: int) -> None:
    """Deliver a follower's acknowledgement for all slots except ``late``."""
    said = b"".join(
        struct.pack("<HHIQQ", slot, 0, epoch, end, end)
        for slot, epoch, _, end, *_ in Replicas(house.engine).positions()
        if slot not in late
    )
    Replicas(house.engine).handle_message(0, bytes([1, 3, 0, 0]) + said, house.now_ns)


@pytest.mark.parametrize("kind", ["folder"])
async def test_reappended_record_still_waits_for_its_commit(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1, cloud_age_s=3_600)
    house.open()
    await house.tier.replica.become_replica()
    lead(house, 1, [(0, True)])
    cloud = _cloud_tier(house, worker, place)
    cloud.lead(1)
    naming = asyncio.ensure_future(cloud.recorder.set_open_build("a", 1))
    await asyncio.sleep(0)
    named_lsn = house.engine.head_lsn()
    assert named_lsn > 0
    # Publish to other slots until memory pressure re-appends the uncommitted record.
    async with asyncio.timeout(60):
        while house.engine.settled_lsn() < named_lsn:
            await house.publish("t", 1, 20_000)
            acknowledge(house, 0)
    await asyncio.wait({naming}, timeout=0.1)
    assert not naming.done()
    acknowledge(house)
    async with asyncio.timeout(60):
        await naming
    await cloud.stop()
    await house.tier.stop()


@pytest.mark.parametrize("kind", ["folder"])
async def test_log_becomes_replicated_only_after_a_standalone_commit_ends(
    worker: Worker, place: StoreLocation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a restart after a partial commit would upload the rest under another name."""
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1, cloud_age_s=3_600)
    house.open()
    cloud = _cloud_tier(house, worker, place)
    await cloud.open()
    for topic in TOPICS:
        await house.publish(topic, EACH)
    await house.tier.evict_memory()
    is_halfway, resume = asyncio.Event(), asyncio.Event()
    record = Recorder.commit_standalone

    async def halt(self: Recorder, recorded: Any, *rest: Any) -> None:
        await record(self, recorded[:2], *rest)
        is_halfway.set()
        await resume.wait()
        await record(self, recorded[2:], *rest)

    monkeypatch.setattr(Recorder, "commit_standalone", halt)
    writing = asyncio.ensure_future(write(house))
    cloud.ask()
    moving = asyncio.ensure_future(cloud.run())
    async with asyncio.timeout(30):
        await is_halfway.wait()
        held = _held(house, cloud)
        noting = asyncio.ensure_future(held.become_replica(lambda: None))
        # Give the state change time to complete.
        await house.tier.maintenance.put_states({})
        await house.tier.maintenance.put_states({})
        assert not held.is_replica
        resume.set()
        await noting
    assert held.is_replica
    assert all(is_uploaded(house, topic) for topic in TOPICS)
    await cancel_tasks(moving, writing)
    await cloud.stop()
    await house.tier.stop()


@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize("dies", ["set_open_build", "commit_records", "half", "_drop"])
async def test_next_leader_finishes_an_interrupted_upload(
    worker: Worker,
    place: StoreLocation,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    dies: str,
) -> None:
    directories = tmp_path / "first", tmp_path / "second"
    for directory in directories:
        directory.mkdir()
    first = House(directories[0], 1, cloud_age_s=3_600)
    first.open()
    writing = asyncio.ensure_future(write(first))
    cloud = _cloud_tier(first, worker, place)
    await cloud.open()
    assert await cloud.admission.prepare_source() == ""
    await copied(first, directories[1], nothing)
    await cancel_tasks(writing)
    install_copy(directories[1])
    second = House(directories[1], 2, first.now_ns, cloud_age_s=3_600)
    second.open()
    assert second.tier.replica.is_replica
    other = _cloud_tier(second, worker, place)
    await other.open()
    await first.tier.replica.become_replica()
    lead(first, 1, [(0, True)])
    slots = [(slot, 1) for slot in range(SLOTS_COUNT)]
    Replicas(second.engine).follow(slots, 0, second.now_ns)
    replicating = asyncio.ensure_future(replicate(first, second))
    for topic in TOPICS:
        await first.publish(topic, EACH)
    await until(lambda: Replicas(first.engine).awaited_bytes == 0)
    first.tier.maintenance._is_pinned = lambda: False
    await first.tier.evict_memory()
    is_dead = asyncio.Event()
    name = "commit_records" if dies == "half" else dies
    owner = Uploader if dies == "_drop" else Recorder
    act = getattr(owner, name)

    async def die(self: object, first: Any, *rest: Any, **named: Any) -> None:
        if not cloud.stats().uploaded_bytes:
            # This window has only internal records.
            await act(self, first, *rest, **named)
            return
        if dies == "half":
            # Only some slots are committed.
            await act(self, first[:2], *rest, **named)
        is_dead.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(owner, name, die)
    cloud.ask()
    moving = asyncio.ensure_future(cloud.run())
    async with asyncio.timeout(30):
        await is_dead.wait()
    await until(lambda: Replicas(first.engine).behind(0) == 0)
    await cancel_tasks(moving, replicating)
    monkeypatch.undo()

    lead(second, 2, [])
    writing = asyncio.ensure_future(write(second))
    second.tier.maintenance._is_pinned = lambda: False
    # The records are not sealed on this node yet, and no other leader can report them.
    other.lead(2 * SLOTS_COUNT)
    moving = asyncio.ensure_future(other.run())
    await until(lambda: other._mover._has_cleaned_up)
    await second.tier.evict_memory()
    other.ask()
    await until(lambda: all(is_uploaded(second, topic) for topic in TOPICS))
    await cancel_tasks(moving, writing)
    found = in_bucket(place)
    assert len(found) == len(TOPICS) * EACH
    assert set(found.values()) == {1}
    await cloud.reads.stop()
    await other.stop()
    await first.tier.stop()
    await second.tier.stop()
