"""Two connected replicas of one log, each with a cloud tier."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from sprawl._native import SlotTable, slot_of
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.tier import CloudTier
from sprawl.cluster.control import ClusterState, levels
from sprawl.cluster.control.commands import Member
from sprawl.cluster.tiering_rpc import TieringRpc
from sprawl.limits import SLOTS_COUNT
from sprawl.worker.host import Worker
from tests.support.fakes.linked_nodes import Node
from tests.support.storage.copies import copy_log
from tests.support.storage.local import Storage
from tests.unit.cloud.tiering import (
    EACH,
    TOPICS,
    cancel_tasks,
    new_cloud_tier,
    replicate,
    until,
    write,
)

ONE, TWO = "one", "two"
# The second node leads the slots of these topics.
THEIRS = TOPICS[:2]


@dataclass
class Side:
    """One node: its log, its cloud tier, its links."""

    storage: Storage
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
    side.storage.engine.set_slots(table)
    slots = [(slot, table.epoch(slot)) for slot in range(SLOTS_COUNT)]
    leads = [one for one in slots if table.leader_id(one[0]) == side.node.node_id]
    replicas = side.storage.engine.replicas
    replicas.lead(leads, [(0, is_counted)], side.storage.now_ns)
    replicas.follow([one for one in slots if one not in leads], 0, side.storage.now_ns)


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
            storage = Storage(directory, 1, cloud_age_s=3_600, node_id=name)
            storage.open()
        else:
            first = sides[0]
            await first.cloud.open()
            if not first.cloud.session.is_connected:
                # On a busy host the worker starts too late. No upload loop runs yet to reconnect.
                await first.cloud.session.reconnect()
            writing = asyncio.ensure_future(write(first.storage))
            reason = await first.cloud.admission.prepare_source()
            assert reason == "", reason
            await copy_log(first.storage, directory)
            await cancel_tasks(writing)
            storage = Storage(directory, 2, first.storage.now_ns, cloud_age_s=3_600, node_id=name)
            storage.open()
            await first.storage.tier.replica.become_replica()
        cloud = new_cloud_tier(storage, worker, place, peers=partial(known.get, name))
        sides.append(Side(storage, cloud, await Node(name).start()))
    one, other = sides
    await other.cloud.open()
    one.node.connect(other.node)
    await until(lambda: bool(one.node.links.node_ids and other.node.links.node_ids))
    members = {name: Member(name, "127.0.0.1", 1, 1, 1, levels.SHARDING) for name in (ONE, TWO)}
    for side in sides:
        name = side.node.node_id
        side.state = ClusterState(name, members=members, table=table)
        known[name] = TieringRpc(name, side.node.links, partial(getattr, side, "state"), side.cloud)
        side.storage.tier.pins.is_pinned = lambda: False
        apply_table(side, table)
    try:
        yield one, other
    finally:
        for side in sides:
            await side.node.links.stop()
            await side.cloud.reads.stop()
            await side.storage.tier.stop()
        await worker.stop()


async def publish_all(one: Side, other: Side) -> None:
    """Publish to each topic on the leader of its slot."""
    for topic in TOPICS:
        await (other if topic in THEIRS else one).storage.publish(topic, EACH)


def is_equal(one: Side, other: Side) -> bool:
    """Return whether both replicas have the same entries, all committed."""
    ends = [
        {slot: (end, committed) for slot, _, _, end, _, committed in stands}
        for stands in (side.storage.engine.replicas.positions() for side in (one, other))
    ]
    return ends[0] == ends[1] and all(end == committed for end, committed in ends[0].values())


@asynccontextmanager
async def replicating(one: Side, other: Side) -> AsyncIterator[None]:
    """Replicate in both directions while the context is open."""
    pairs = (one.storage, other.storage), (other.storage, one.storage)
    tasks = [asyncio.ensure_future(replicate(*pair)) for pair in pairs]
    try:
        yield
    finally:
        await cancel_tasks(*tasks)
