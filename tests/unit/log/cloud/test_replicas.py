"""The cloud tiers of two nodes that hold one log, without the nodes: the first dies in the middle of a move."""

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
from sprawl.errors import InvalidRequest, StartError
from sprawl.limits import SLOTS_COUNT
from sprawl.log.catalogue import BINDING_STATE, CLUSTER_STATE
from sprawl.log.cloud.layout import DATA_PREFIX, MANIFESTS_PREFIX, cluster_prefix
from sprawl.log.cloud.objects import Deadline
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.recorder import Recorder
from sprawl.log.cloud.tier import CloudTier
from sprawl.log.cloud.uploader import Uploader
from sprawl.log.snapshot.receive import install_copy
from sprawl.node.held_log import HeldLog
from sprawl.worker.host import Worker
from tests.unit.log.cloud.conftest import new_store
from tests.unit.log.cloud.test_tier import _cloud_tier
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_copies import copied, nothing, said

TOPICS = ("a", "b", "c", "d")
EACH = 5


def lead(house: House, epoch: int, followers: list[tuple[int, bool]]) -> None:
    """The node leads all slots from now on."""
    house.engine.set_slots(SlotTable(["n"], [(0, epoch, [0], 1)] * SLOTS_COUNT, epoch))
    slots = [(slot, epoch) for slot in range(SLOTS_COUNT)]
    Replicas(house.engine).lead(slots, followers, house.now_ns)


async def tell(leader: House, follower: House) -> None:
    """What two nodes say to each other, until it is cancelled."""
    first, second = Replicas(leader.engine), Replicas(follower.engine)
    while True:
        for house in (leader, follower):
            house.engine.end_tick(house.now_ns)
            house.tier.committer.wake()
        if (have := second.have(0)) is not None:
            first.hear(0, have, leader.now_ns)
        async for body in said(leader):
            second.hear(0, body, follower.now_ns)
        if (took := second.took(0)) is not None:
            first.hear(0, took, leader.now_ns)
        if (committed := first.committed(0)) is not None:
            second.hear(0, committed, follower.now_ns)
        await asyncio.sleep(0.005)


async def write(house: House) -> None:
    """Ends a tick again and again, as a node does."""
    while True:
        house.engine.end_tick(house.now_ns)
        house.tier.committer.wake()
        await asyncio.sleep(0.005)


async def until(is_reached: Callable[[], bool]) -> None:
    async with asyncio.timeout(30):
        while not is_reached():
            await asyncio.sleep(0.005)


def is_moved(house: House, topic: str) -> bool:
    """Whether the manifests that a node knows name all messages of a topic."""
    topic_id = topic_id_parse(house.held(topic)["id"])
    assert topic_id is not None and house.tier.catalogue is not None
    return house.tier.catalogue.last(slot_of(topic, 0), topic_id, 0) == EACH - 1


async def damage(house: House, payload: bytes) -> None:
    """A message on disk becomes another one, under the node's hands."""
    path, done = house.directory / "log/data.mdb", asyncio.Event()

    def act() -> None:
        data = path.read_bytes()
        places = [found.start() for found in re.finditer(re.escape(payload), data)]
        assert places, f"{payload!r} is on disk"
        with path.open("r+b") as file:
            for place in places:
                file.seek(place)
                file.write(b"x")

    # Between two commits: a page may become another one with each.
    house.tier.committer.do(act, done.set)
    await done.wait()


async def ended(*tasks: "asyncio.Task[Any]") -> None:
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def in_bucket(place: StorePlace) -> Counter[tuple[int, int]]:
    """How often each offset of each topic id lies there."""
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
async def test_who_sees_another_bucket_cannot_hold_the_log(
    worker: Worker, place: StorePlace, tmp_path: Path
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
    assert [await one.objection(one.claim) for one in held] == ["", ""]
    assert await held[0].objection(b"") == "its cloud tier is on, and that of the cluster is off"
    assert await held[1].objection(held[0].claim) == (
        "its cloud tier is off, and that of the cluster is on"
    )
    with pytest.raises(InvalidRequest):
        await held[0].objection(b"what")
    await cloud.stop()
    await house.tier.stop()


def _held(house: House, cloud: CloudTier | None) -> HeldLog:
    nobody = Mock()
    return HeldLog(house.engine, house.tier, nobody, cloud=cloud, start_again=lambda _: None)


@pytest.mark.parametrize("state", [{}, {BINDING_STATE: bytes(32)}, {CLUSTER_STATE: bytes(16)}])
async def test_a_replica_turns_its_cloud_tier_off_until_others_may_have_moved(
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
async def test_what_was_offered_and_not_taken_up_is_offered_anew(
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


async def test_a_start_knows_that_a_damaged_batch_was_cut_away(tmp_path: Path) -> None:
    house = House(tmp_path, 1)
    house.open()
    line = b'{"payload": "the only one"}'
    house.engine.publish_json("t", line, house.now_ns)
    writing = asyncio.ensure_future(write(house))
    await house.tier.let_go()
    await ended(writing)
    await damage(house, b"the only one")
    assert not await house.tiering.knows_damage()
    assert await house.tier.maintenance.step()
    await house.tier.stop()
    house.number = 2
    house.open()
    assert await house.tiering.knows_damage()
    await house.tier.stop()


def take(house: House, *late: int) -> None:
    """A follower says that it has all of the slots but of the late ones."""
    said = b"".join(
        struct.pack("<HHIQQ", slot, 0, epoch, end, end)
        for slot, epoch, _, end, *_ in Replicas(house.engine).stands()
        if slot not in late
    )
    Replicas(house.engine).hear(0, bytes([1, 3, 0, 0]) + said, house.now_ns)


@pytest.mark.parametrize("kind", ["folder"])
async def test_what_is_open_is_not_recorded_yet_though_it_was_appended_again(
    worker: Worker, place: StorePlace, tmp_path: Path
) -> None:
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1, cloud_age_s=3_600)
    house.open()
    await house.tier.replica.become_replica()
    lead(house, 1, [(0, True)])
    cloud = _cloud_tier(house, worker, place)
    cloud.lead(1)
    naming = asyncio.ensure_future(cloud.recorder.name_build("a", 1))
    await asyncio.sleep(0)
    named_lsn = house.engine.head_lsn()
    assert named_lsn > 0
    # The others flow until they hold so much memory that what is open goes behind them.
    async with asyncio.timeout(60):
        while house.engine.settled_lsn() < named_lsn:
            await house.publish("t", 1, 20_000)
            take(house, 0)
    await asyncio.wait({naming}, timeout=0.1)
    assert not naming.done()
    take(house)
    async with asyncio.timeout(60):
        await naming
    await cloud.stop()
    await house.tier.stop()


@pytest.mark.parametrize("kind", ["folder"])
async def test_others_hold_the_log_only_once_a_move_without_a_name_is_recorded(
    worker: Worker, place: StorePlace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a start that finds a part of its records would build the rest under another name."""
    (tmp_path / "data").mkdir()
    house = House(tmp_path / "data", 1, cloud_age_s=3_600)
    house.open()
    cloud = _cloud_tier(house, worker, place)
    await cloud.open()
    for topic in TOPICS:
        await house.publish(topic, EACH)
    await house.tier.let_go()
    is_halfway, goes_on = asyncio.Event(), asyncio.Event()
    record = Recorder.record_slots

    async def halt(self: Recorder, recorded: Any, *rest: Any) -> None:
        await record(self, recorded[:2], *rest)
        is_halfway.set()
        await goes_on.wait()
        await record(self, recorded[2:], *rest)

    monkeypatch.setattr(Recorder, "record_slots", halt)
    writing = asyncio.ensure_future(write(house))
    cloud.ask()
    moving = asyncio.ensure_future(cloud.run())
    async with asyncio.timeout(30):
        await is_halfway.wait()
        held = _held(house, cloud)
        noting = asyncio.ensure_future(held.become_replica(lambda: None))
        # Time enough to note it.
        await house.tier.maintenance.put_states({})
        await house.tier.maintenance.put_states({})
        assert not held.is_replica
        goes_on.set()
        await noting
    assert held.is_replica
    assert all(is_moved(house, topic) for topic in TOPICS)
    await ended(moving, writing)
    await cloud.stop()
    await house.tier.stop()


@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize("dies", ["name_build", "record_slots", "half", "_drop"])
async def test_the_next_leader_ends_what_the_first_one_began(
    worker: Worker,
    place: StorePlace,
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
    await ended(writing)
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
    telling = asyncio.ensure_future(tell(first, second))
    for topic in TOPICS:
        await first.publish(topic, EACH)
    await until(lambda: Replicas(first.engine).awaited_bytes == 0)
    first.tier.maintenance._is_pinned = lambda: False
    await first.tier.let_go()
    is_dead = asyncio.Event()
    name = "record_slots" if dies == "half" else dies
    owner = Uploader if dies == "_drop" else Recorder
    act = getattr(owner, name)

    async def die(self: object, first: Any, *rest: Any) -> None:
        if not cloud.figures().uploaded_bytes:
            # A window of the log's own records.
            await act(self, first, *rest)
            return
        if dies == "half":
            # The others know of some slots.
            await act(self, first[:2], *rest)
        is_dead.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(owner, name, die)
    cloud.ask()
    moving = asyncio.ensure_future(cloud.run())
    async with asyncio.timeout(30):
        await is_dead.wait()
    await until(lambda: Replicas(first.engine).behind(0) == 0)
    await ended(moving, telling)
    monkeypatch.undo()

    lead(second, 2, [])
    writing = asyncio.ensure_future(write(second))
    second.tier.maintenance._is_pinned = lambda: False
    # What was recorded is in no window here yet, and nobody else leads who could say so.
    other.lead(2 * SLOTS_COUNT)
    moving = asyncio.ensure_future(other.run())
    await until(lambda: other._mover._has_cleared)
    await second.tier.let_go()
    other.ask()
    await until(lambda: all(is_moved(second, topic) for topic in TOPICS))
    await ended(moving, writing)
    found = in_bucket(place)
    assert len(found) == len(TOPICS) * EACH
    assert set(found.values()) == {1}
    await cloud.reads.stop()
    await other.stop()
    await first.tier.stop()
    await second.tier.stop()
