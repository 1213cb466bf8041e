"""The coordinator's cloud tier alongside another slot leader, with real logs and connections."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from sprawl._native import Replicas, SegmentManifest, SlotTable, slot_of
from sprawl.cloud.commit import slot_leaders
from sprawl.cloud.commit.slot_requests import Append, SlotRequest
from sprawl.cloud.plan.mover import List, Listed
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.tier import CloudTier
from sprawl.cloud.upload.window_tracker import local_window
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_PRUNING, Member
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.errors import Unavailable
from sprawl.limits import SLOTS_COUNT
from sprawl.log.catalogue.segments import slot_records
from sprawl.log.recovery.staged_log import install_copy
from sprawl.worker.host import Worker
from tests.unit.cloud.test_replicas import (
    EACH,
    TOPICS,
    cancel_tasks,
    damage,
    replicate,
    until,
    write,
)
from tests.unit.cloud.test_tier import _cloud_tier
from tests.unit.cluster.links.nodes import Node
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_copies import copied, nothing

pytestmark = [pytest.mark.parametrize("kind", ["folder"]), pytest.mark.timeout(120)]
ONE, TWO = "one", "two"
# The second node leads the slots of these topics.
THEIRS = TOPICS[:2]


@dataclass
class Side:
    """One node: its log, its cloud tier, its links."""

    house: House
    cloud: CloudTier
    node: Node
    state: ClusterState = field(init=False)


def slot_table(coordinator: str, epoch: int = 1) -> SlotTable:
    """Build a slot table: ``coordinator`` leads slot 0, TWO leads ``THEIRS``, ONE the rest."""
    theirs = {slot_of(topic, 0) for topic in THEIRS}
    leaders = {0: coordinator} | dict.fromkeys(theirs, TWO)
    names = [ONE, TWO]
    entries = [
        (names.index(leaders.get(slot, ONE)), epoch, [0, 1], 3) for slot in range(SLOTS_COUNT)
    ]
    return SlotTable(names, entries, epoch)


def apply_table(side: Side, table: SlotTable, *, is_counted: bool = True) -> None:
    """Apply a slot table. Without ``is_counted``, entries commit without the follower."""
    side.house.engine.set_slots(table)
    slots = [(slot, table.epoch(slot)) for slot in range(SLOTS_COUNT)]
    leads = [one for one in slots if table.leader_id(one[0]) == side.node.node_id]
    replicas = Replicas(side.house.engine)
    replicas.lead(leads, [(0, is_counted)], side.house.now_ns)
    replicas.follow([one for one in slots if one not in leads], 0, side.house.now_ns)


@asynccontextmanager
async def two(
    worker: Worker,
    place: StoreLocation,
    tmp_path: Path,
    coordinator: str = ONE,
) -> AsyncIterator[tuple[Side, Side]]:
    """Start two connected replicas of one log that share a slot table."""
    sides: list[Side] = []
    known: dict[str, TieringRpc] = {}
    table = slot_table(coordinator)
    for name in (ONE, TWO):
        directory = tmp_path / name
        directory.mkdir()
        if not sides:
            house = House(directory, 1, cloud_age_s=3_600, node_id=name)
            house.open()
        else:
            first = sides[0]
            await first.cloud.open()
            writing = asyncio.ensure_future(write(first.house))
            assert await first.cloud.admission.prepare_source() == ""
            await copied(first.house, directory, nothing)
            await cancel_tasks(writing)
            install_copy(directory)
            house = House(directory, 2, first.house.now_ns, cloud_age_s=3_600, node_id=name)
            house.open()
            await first.house.tier.replica.become_replica()
        cloud = _cloud_tier(house, worker, place, peers=partial(known.get, name))
        sides.append(Side(house, cloud, await Node(name).start()))
    one, other = sides
    await other.cloud.open()
    one.node.connect(other.node)
    await until(lambda: bool(one.node.links.node_ids and other.node.links.node_ids))
    members = {name: Member(name, "127.0.0.1", 1, 1, 1, FEATURE_PRUNING) for name in (ONE, TWO)}
    for side in sides:
        name = side.node.node_id
        side.state = ClusterState(name, members=members, table=table)
        known[name] = TieringRpc(name, side.node.links, partial(getattr, side, "state"), side.cloud)
        side.house.tier.maintenance._is_pinned = lambda: False
        apply_table(side, table)
    try:
        yield one, other
    finally:
        for side in sides:
            await side.node.links.stop()
            await side.cloud.reads.stop()
            await side.house.tier.stop()
        await worker.stop()


async def publish_all(one: Side, other: Side) -> None:
    """Publish to each topic on the leader of its slot."""
    for topic in TOPICS:
        await (other if topic in THEIRS else one).house.publish(topic, EACH)


def is_equal(one: Side, other: Side) -> bool:
    """Return whether both replicas have the same entries, all committed."""
    ends = [
        {slot: (end, committed) for slot, _, _, end, _, committed in stands}
        for stands in (Replicas(side.house.engine).positions() for side in (one, other))
    ]
    return ends[0] == ends[1] and all(end == committed for end, committed in ends[0].values())


@asynccontextmanager
async def replicating(one: Side, other: Side) -> AsyncIterator[None]:
    """Replicate in both directions while the context is open."""
    pairs = (one.house, other.house), (other.house, one.house)
    tasks = [asyncio.ensure_future(replicate(*pair)) for pair in pairs]
    try:
        yield
    finally:
        await cancel_tasks(*tasks)


def records(built: Any) -> int:
    """Count the messages in a build."""
    pieces = (piece for _, of_slot in built.records for _, piece in of_slot[:-1])
    return sum(SegmentManifest(piece).records for piece in pieces)


async def test_records_from_a_non_coordinator_are_rejected(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path) as (one, other):
        peers = other.cloud._coordinator._peers()
        assert peers is not None
        request = SlotRequest({0: 1}, Append(dict(slot_records([(0, 0, 0, 0)], []))))
        head_lsn = one.house.engine.head_lsn()
        with pytest.raises(Unavailable, match="is no longer the coordinator"):
            await peers.call_leader(ONE, msgspec.msgpack.encode(request))
        assert one.house.engine.head_lsn() == head_lsn


async def test_append_retries_during_a_leader_change(
    worker: Worker, place: StoreLocation, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot_leaders, "LEADER_WAIT_S", 60)
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        slot = slot_of(THEIRS[0], 0)
        replicas = Replicas(other.house.engine)
        replicas.rest([(slot, 1)], other.house.now_ns)
        one.cloud.lead(1)
        watermark = slot_records([(slot, 0, 0, 0)], [])
        appending = asyncio.ensure_future(
            one.cloud.recorder.commit_records(watermark, 1, waits=True)
        )
        await asyncio.wait({appending}, timeout=0.1)
        assert not appending.done()
        replicas.lead([(slot, 1)], [(0, True)], other.house.now_ns)
        assert await appending == set()
        assert other.cloud.catalogue.cover(slot) == 0


async def test_new_coordinator_catches_up_before_cleanup(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path, coordinator=TWO) as (one, other):
        async with replicating(one, other):
            await one.house.publish(TOPICS[-1], EACH)
            await until(lambda: is_equal(one, other))
            await one.house.tier.evict_memory()
        # Simulate an earlier coordinator's commit that reached the first node and a third replica.
        one.cloud.lead(1)
        built = await one.cloud._builder.build(local_window(one.house.tier.windows.all[-1]))
        apply_table(one, slot_table(TWO), is_counted=False)
        writing = asyncio.ensure_future(write(one.house))
        await one.cloud.slots.log.append([one for one in built.records if one[0]])
        await cancel_tasks(writing)
        other.cloud.lead(2)
        listing = asyncio.ensure_future(other.cloud._uploader._perform(List()))
        await asyncio.wait({listing}, timeout=0.1)
        assert not listing.done()
        async with replicating(one, other):
            listed = await listing
        assert isinstance(listed, Listed)
        assert built.name in listed.named


async def test_build_fetches_corrupt_batches_from_peers(
    worker: Worker, place: StoreLocation, tmp_path: Path
) -> None:
    topic = TOPICS[-1]
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        await one.house.publish(topic, 3)
        await until(lambda: is_equal(one, other))
        await one.house.tier.evict_memory()
        one.cloud.lead(1)
        window = next(w for w in one.house.tier.windows.all if w.records >= 3)
        await damage(one.house, b"2....")
        built = await one.cloud._builder.build(local_window(window))
        assert records(built) == 3
        # No replica has an intact copy.
        await damage(other.house, b"2....")
        assert records(await one.cloud._builder.build(local_window(window))) == 2
        # It is unknown whether the peer has an intact copy.
        await other.node.links.stop()
        with pytest.raises(Unavailable, match="did not return it"):
            await one.cloud._builder.build(local_window(window))


async def test_an_open_build_blocks_only_its_unavailable_slots(
    worker, place, tmp_path, monkeypatch
):
    monkeypatch.setattr(slot_leaders, "LEADER_WAIT_S", 0.2)
    async with two(worker, place, tmp_path) as (one, other), replicating(one, other):
        ours, theirs = slot_of(TOPICS[-1], 0), slot_of(THEIRS[0], 0)
        recorder = one.cloud.recorder
        one.cloud.lead(1)
        await recorder.catch_up()
        other.house.engine.set_slots(slot_table(ONE).without_leaders([theirs]))
        records = slot_records([(ours, 0, 0, 0), (theirs, 0, 0, 0)], [])
        await recorder.commit_build("a" * 32, records, 1)
        await recorder.finish_builds(1, [ours])
        assert (one.cloud.catalogue.cover(ours), other.cloud.catalogue.cover(theirs)) == (0, -1)
        with pytest.raises(Unavailable, match=f"such as {theirs}"):
            await recorder.finish_builds(1, [theirs])
        assert (await one.cloud.janitor.clean_up()).is_postponed

        other.house.engine.set_slots(slot_table(ONE))
        assert not (await one.cloud.janitor.clean_up()).is_postponed
        assert other.cloud.catalogue.cover(theirs) == 0
        assert not recorder.has_open_builds
