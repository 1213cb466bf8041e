"""The cloud tier of a home among nodes that lead slots, too, over real links between two real logs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from sprawl._native import Replicas, SegmentManifest, SlotTable, slot_of
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import FEATURE_PAIRS, Member
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.errors import Unavailable
from sprawl.limits import SLOTS_COUNT
from sprawl.log.cloud import recorder
from sprawl.log.cloud.mover import List, Listed
from sprawl.log.cloud.place import StorePlace
from sprawl.log.cloud.tier import CloudTier
from sprawl.log.cloud.window_tracker import local_window
from sprawl.log.snapshot.receive import install_copy
from sprawl.worker.host import Worker
from tests.unit.cluster.links.nodes import Node
from tests.unit.log.cloud.test_replicas import (
    EACH,
    TOPICS,
    damage,
    ended,
    in_bucket,
    is_moved,
    tell,
    until,
    write,
)
from tests.unit.log.cloud.test_tier import _cloud_tier
from tests.unit.log.test_cleaning import House
from tests.unit.log.test_copies import copied, nothing

pytestmark = [pytest.mark.parametrize("kind", ["folder"]), pytest.mark.timeout(120)]
ONE, TWO = "one", "two"
# Of these the second node leads the slots.
THEIRS = TOPICS[:2]


@dataclass
class Side:
    """One node: its log, its cloud tier, its links."""

    house: House
    cloud: CloudTier
    node: Node
    state: ClusterState = field(init=False)


def agreed(home: str, epoch: int = 1) -> SlotTable:
    """``home`` leads slot 0, the second node the slots of some topics, the first one all others."""
    theirs = {slot_of(topic, 0) for topic in THEIRS}
    leaders = {0: home} | dict.fromkeys(theirs, TWO)
    names = [ONE, TWO]
    entries = [
        (names.index(leaders.get(slot, ONE)), epoch, [0, 1], 3) for slot in range(SLOTS_COUNT)
    ]
    return SlotTable(names, entries, epoch)


def take_duties(side: Side, table: SlotTable, *, is_counted: bool = True) -> None:
    """Leads and follows by a table; where nobody else is counted, what this node has is committed."""
    side.house.engine.set_slots(table)
    slots = [(slot, table.epoch(slot)) for slot in range(SLOTS_COUNT)]
    leads = [one for one in slots if table.leader_id(one[0]) == side.node.node_id]
    replicas = Replicas(side.house.engine)
    replicas.lead(leads, [(0, is_counted)], side.house.now_ns)
    replicas.follow([one for one in slots if one not in leads], 0, side.house.now_ns)


@asynccontextmanager
async def two(
    worker: Worker, place: StorePlace, tmp_path: Path, home: str = ONE, level: int = FEATURE_PAIRS
) -> AsyncIterator[tuple[Side, Side]]:
    """Two nodes that hold the same log, and ask each other by the same table.

    Below ``FEATURE_UPLOADS`` as their ``level`` the home moves all slots.
    """
    sides: list[Side] = []
    known: dict[str, TieringRpc] = {}
    table = agreed(home)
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
            await ended(writing)
            install_copy(directory)
            house = House(directory, 2, first.house.now_ns, cloud_age_s=3_600, node_id=name)
            house.open()
            await first.house.tier.replica.become_replica()
        cloud = _cloud_tier(house, worker, place, others=partial(known.get, name))
        sides.append(Side(house, cloud, await Node(name).start()))
    one, other = sides
    await other.cloud.open()
    one.node.connect(other.node)
    await until(lambda: bool(one.node.links.node_ids and other.node.links.node_ids))
    members = {name: Member(name, "127.0.0.1", 1, 1, 1, level) for name in (ONE, TWO)}
    for side in sides:
        name = side.node.node_id
        side.state = ClusterState(name, members=members, table=table)
        known[name] = TieringRpc(name, side.node.links, partial(getattr, side, "state"), side.cloud)
        side.house.tier.maintenance._is_pinned = lambda: False
        take_duties(side, table)
    try:
        yield one, other
    finally:
        for side in sides:
            await side.node.links.stop()
            await side.cloud.reads.stop()
            await side.house.tier.stop()
        await worker.stop()


async def publish_all(one: Side, other: Side) -> None:
    """Messages of each topic, to who leads its slot."""
    for topic in TOPICS:
        await (other if topic in THEIRS else one).house.publish(topic, EACH)


def is_equal(one: Side, other: Side) -> bool:
    """Whether both have all that the other has, committed."""
    ends = [
        {slot: (end, committed) for slot, _, _, end, _, committed in stands}
        for stands in (Replicas(side.house.engine).stands() for side in (one, other))
    ]
    return ends[0] == ends[1] and all(end == committed for end, committed in ends[0].values())


@asynccontextmanager
async def telling(one: Side, other: Side) -> AsyncIterator[None]:
    """Both say what the other one has to know."""
    pairs = (one.house, other.house), (other.house, one.house)
    tasks = [asyncio.ensure_future(tell(*pair)) for pair in pairs]
    try:
        yield
    finally:
        await ended(*tasks)


def records(built: Any) -> int:
    """How many messages a build has."""
    pieces = (piece for _, of_slot in built.records for _, piece in of_slot[:-1])
    return sum(SegmentManifest(piece).records for piece in pieces)


async def test_the_home_moves_what_older_versions_lead_and_they_record_it(
    worker: Worker, place: StorePlace, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path) as (one, other):
        async with telling(one, other):
            await publish_all(one, other)
            await until(lambda: is_equal(one, other))
            await one.house.tier.let_go()
            one.cloud.lead(1)
            one.cloud.ask()
            moving = asyncio.ensure_future(one.cloud.run())
            await until(lambda: all(is_moved(one.house, topic) for topic in TOPICS))
            await until(lambda: is_equal(one, other))
            # What the home recorded elsewhere is in the log of both.
            await other.house.tier.let_go()
            await until(lambda: all(is_moved(other.house, topic) for topic in TOPICS))
            await ended(moving)
        found = in_bucket(place)
        assert len(found) == len(TOPICS) * EACH
        assert set(found.values()) == {1}


async def test_who_is_not_the_home_has_nothing_recorded(
    worker: Worker, place: StorePlace, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path) as (one, other):
        others = other.cloud._coordinator._others()
        assert others is not None
        head_lsn = one.house.engine.head_lsn()
        with pytest.raises(Unavailable, match="is no longer the coordinator"):
            await others.record([(slot_of(TOPICS[-1], 0), [(b"k", b"v")])])
        assert one.house.engine.head_lsn() == head_lsn


async def test_records_wait_for_a_slot_that_changes_its_leader(
    worker: Worker, place: StorePlace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "_LED_AGAIN_S", 60)
    async with two(worker, place, tmp_path) as (one, other), telling(one, other):
        slot = slot_of(THEIRS[0], 0)
        replicas = Replicas(other.house.engine)
        replicas.rest([(slot, 1)], other.house.now_ns)
        one.cloud.lead(1)
        end = one.cloud.recorder.ends()[slot]
        appending = asyncio.ensure_future(one.cloud.recorder._append([(slot, [(b"k", b"v")])], 1))
        await asyncio.wait({appending}, timeout=0.1)
        assert not appending.done()
        replicas.lead([(slot, 1)], [(0, True)], other.house.now_ns)
        await appending
        await until(lambda: one.cloud.recorder.ends()[slot] > end)


async def test_a_new_home_removes_nothing_before_it_knows_what_others_have_recorded(
    worker: Worker, place: StorePlace, tmp_path: Path
) -> None:
    async with two(worker, place, tmp_path, home=TWO) as (one, other):
        async with telling(one, other):
            await one.house.publish(TOPICS[-1], EACH)
            await until(lambda: is_equal(one, other))
            await one.house.tier.let_go()
        # As the home before had it, in a slot that the first node leads; a third one has it, too.
        one.cloud.lead(1)
        built = await one.cloud._builder.build(local_window(one.house.tier.windows.all[-1]))
        take_duties(one, agreed(TWO), is_counted=False)
        writing = asyncio.ensure_future(write(one.house))
        await one.cloud.recorder.append([one for one in built.records if one[0]])
        await ended(writing)
        other.cloud.lead(2)
        listing = asyncio.ensure_future(other.cloud._uploader._perform(List()))
        await asyncio.wait({listing}, timeout=0.1)
        assert not listing.done()
        async with telling(one, other):
            listed = await listing
        assert isinstance(listed, Listed)
        assert built.name in listed.named


async def test_what_is_damaged_at_the_home_is_moved_as_others_have_it(
    worker: Worker, place: StorePlace, tmp_path: Path
) -> None:
    topic = TOPICS[-1]
    async with two(worker, place, tmp_path) as (one, other), telling(one, other):
        await one.house.publish(topic, 3)
        await until(lambda: is_equal(one, other))
        await one.house.tier.let_go()
        one.cloud.lead(1)
        window = next(w for w in one.house.tier.windows.all if w.records >= 3)
        await damage(one.house, b"2....")
        built = await one.cloud._builder.build(local_window(window))
        assert records(built) == 3
        # Nobody has it.
        await damage(other.house, b"2....")
        assert records(await one.cloud._builder.build(local_window(window))) == 2
        # Nobody knows whether the other one has.
        await other.node.links.stop()
        with pytest.raises(Unavailable, match="did not return it"):
            await one.cloud._builder.build(local_window(window))
