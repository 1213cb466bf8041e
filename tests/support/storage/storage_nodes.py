"""Five in-process storage nodes with real disk tiers, connected by direct calls.

Node ``a`` has its topics interleaved in three windows. The others received them as followers, so
the same batches have different positions there. The test controls time, slot tables and
background rounds.
"""

import asyncio
import json
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, cast

import pytest

from sprawl._native import Replicas, SlotTable, slot_of
from sprawl.cluster.control import ClusterState, levels
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Links
from sprawl.cluster.placement import PlacedNode, placement_of
from sprawl.cluster.slot_copies import BatchIds, SlotCopies
from sprawl.cluster.surplus import SurplusSlots
from sprawl.common.model import ALL_SLOTS, Absence, Slots, slots_of
from sprawl.errors import Unavailable
from sprawl.limits import SLOTS_COUNT
from sprawl.log.index.slot_entries import Batch, Envelopes, batches_of
from sprawl.node.wiring.replica_storage import ReplicaStorage
from sprawl.rpc.channels import Channel
from sprawl.upgrade.pruning.pruned_log import PrunedLog
from sprawl.upgrade.pruning.state import PruneState, prune_state_record
from tests.support.fakes.direct_links import DirectLinks
from tests.support.storage.copies import feed
from tests.support.storage.local import NOW, SECOND, Storage
from tests.support.storage.payloads import use_small_rewrites

NAMES: Final = "abcde"
TOPICS: Final = tuple(f"t{number}" for number in range(12))
COUNT: Final = 12
"""The number of messages per topic."""

OLD_NS: Final = NOW + 7_200 * SECOND
"""A time at which all messages are old enough to be pruned."""

_WINDOWS: Final = 3
_LED: Final = [(slot, 1) for slot in range(SLOTS_COUNT)]


def retained_slots_by_node(names: Iterable[str]) -> dict[str, Slots]:
    placement = placement_of(tuple(map(PlacedNode, sorted(names))))
    return {name: slots_of(placement.slots_of(name)) for name in placement.node_ids}


def retaining_nodes(topic: str, holders: Iterable[str] = NAMES) -> list[str]:
    """Return the nodes that retain a topic."""
    shares = retained_slots_by_node(frozenset(holders))
    return sorted(name for name, slots in shares.items() if slots >> slot_of(topic, 0) & 1)


PRUNED: Final = tuple(topic for topic in TOPICS if "a" not in retaining_nodes(topic))
"""The topics that ``a`` prunes in a five-node cluster."""

KEPT: Final = tuple(topic for topic in TOPICS if topic not in PRUNED)


def state_of(
    node_id: str, holders: str, epoch: int, level: int = levels.SHARDING - 1, members: str = NAMES
) -> ClusterState:
    """Return a node's cluster state for a slot table with the given storage nodes."""
    placed = tuple(map(PlacedNode, holders))
    targets = [[*map(holders.index, target)] for target in placement_of(placed).targets]
    entries: Any = [(target[0], 1, target, 1) for target in targets]
    return ClusterState(
        node_id,
        "c1",
        {name: Member(name, "10.0.0.1", 1, 2, 1, levels.SHARDING - 1) for name in members},
        SlotTable(list(holders), entries[:SLOTS_COUNT], epoch),
        feature_level=level,
        placement=placed,
    )


async def make_logs(folder: Path) -> None:
    """Create the data directories ``led`` and ``followed`` of two cleanly stopped nodes."""
    leader, follower = Storage(folder / "led", 1), Storage(folder / "followed", 1)
    for storage in (leader, follower):
        storage.directory.mkdir()
        storage.open()
    for _ in range(_WINDOWS):
        for topic in TOPICS * (COUNT // _WINDOWS):
            leader.append(topic, 1)
        await leader.tier.evict_memory()
    follower.now_ns = leader.now_ns
    follower.engine.replicas.follow(_LED, 0, follower.now_ns)
    leader.engine.replicas.lead(_LED, [(0, True)], leader.now_ns)
    await feed(leader, follower)
    await follower.tier.evict_memory()
    for storage in (leader, follower):
        assert await storage.tier.stop()


class StorageNode(Storage):
    """A storage node with its own view of the cluster."""

    state: ClusterState
    shares: SlotCopies
    is_sound = True

    @property
    def pruned(self) -> PrunedLog:
        return cast(PrunedLog, self.tier.pruning)

    @property
    def pruned_slots(self) -> Slots:
        return self.pruned.slots

    @property
    def replicas(self) -> Replicas:
        return self.engine.replicas

    def kept_ends(self) -> dict[int, int]:
        return ReplicaStorage.kept_ends(cast(ReplicaStorage, self))

    async def serve_batches(self, asked: BatchIds) -> Sequence[bytes | Absence]:
        return await self.pruned.serve_batches(asked)

    async def serve_entries(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        return await self.pruned.serve_entries(slot, first, end)

    async def drop_surplus(self, slots, is_allowed) -> None:
        self.replicas.unassign([(slot, 1) for slot in slots], self.now_ns)
        await self.tier.slot_dropper.drop(slots, is_allowed=is_allowed)

    def end_tick(self) -> None:
        self.engine.end_tick(self.now_ns)
        self.tier.committer.wake()

    async def round(self) -> None:
        """Advance time past any retry delay and run one refill round."""
        self.now_ns += 10 * SECOND
        await self.pruned.refill_stored_slots()

    async def migrate(self) -> None:
        """Refill, drop surplus slots and reclaim their space."""
        await self.round()
        await SurplusSlots(self.shares, self).round()
        await self.tier.reclaimer.round()

    def prune(self) -> None:
        """Prune the unassigned slots as feature level 7 did."""
        for window in self.tier.windows.all:
            batches = batches_of(self.tier.store.index, window, ALL_SLOTS & ~self.shares.stored())
            self.remove(batches)
            state = PruneState(slots_of(b.slot for b in batches), sum(b.length for b in batches))
            self.pruned.windows.put(window, state)
            self.tier.store.state.put(prune_state_record(window, state))

    def remove(self, batches: Iterable[Batch]) -> None:
        """Remove the bytes of batches, and leave the index unchanged."""
        store, ranges = self.tier.store, [(one.lsn, one.lsn + one.length) for one in batches]
        for window in self.tier.windows.all:
            for step in store.payloads.split((window.first_lsn, window.end_lsn)):
                if staged := store.payloads.stage_removal(step, ranges):
                    store.rewrite(staged)

    def batches(self, slots: Slots = ALL_SLOTS) -> list[Batch]:
        """Return the indexed batches, including pruned ones."""
        windows = self.tier.windows.all
        return [
            one for window in windows for one in batches_of(self.tier.store.index, window, slots)
        ]

    def stored(self) -> dict[tuple[int, int], bytes]:
        """Return the locally stored entries by topic id and offset."""
        batches = self.batches()
        parts = self.tier.store.payloads.read_ranges([(one.lsn, one.length) for one in batches])
        found = zip(batches, parts, strict=True)
        return {(one.topic_id, one.base): part for one, part in found if isinstance(part, bytes)}

    def log(self) -> bytes:
        """Return all bytes of the sealed log. Fails if any are absent."""
        first, end = self.tier.windows.all[0].first_lsn, self.tier.windows.all[-1].end_lsn
        return self.tier.store.payloads.read(first, end - first)

    async def give_up(self, topic: str, end: int) -> None:
        """Advance a topic's log start offset to ``end`` and remove the data below it."""
        below = [one for one in self.batches(1 << slot_of(topic, 0)) if one.base < end]
        await self.pruned.fetcher._advance_log_start_offsets(below)
        self.remove(below)

    async def read(self, topic: str) -> tuple[list[int], list[tuple[int, int, str]]]:
        """Return the offsets and gaps that a consumer sees. Raise Unavailable for a 503."""
        reader, out = self.engine.reader(topic, b"from=earliest", "ndjson", None, self.now_ns), b""
        while True:
            out += reader.pull(1 << 20, 1_000, self.now_ns) or b""
            if (want := reader.want) is not None:
                if (page := await self.tier.reader.page(want)) is None:
                    raise Unavailable("the disk tier cannot be read now")
                reader.feed(page)
            elif not reader.more:
                break
        told = [json.loads(line) for line in out.splitlines()]
        gaps: list[tuple[int, int, str]] = []
        for gap in (one["gap"] for one in told if "gap" in one):
            is_joined = gaps and gaps[-1][1:] == (gap["from"], gap["reason"])
            gaps.append((gaps.pop()[0] if is_joined else gap["from"], gap["to"], gap["reason"]))
        return [one["offset"] for one in told if "gap" not in one], gaps

    async def reads_all(self, topics: Iterable[str] = TOPICS) -> bool:
        """Return True if a consumer gets every message of ``topics`` without a gap."""
        return all([await self.read(topic) == ([*range(COUNT)], []) for topic in topics])


class StorageCluster:
    """Five members that all start with the full log. Nodes in ``silent`` are unreachable.

    ``before`` is called with the caller's and the callee's name before each response.
    """

    def __init__(self, logs: Path, folder: Path) -> None:
        self.silent: set[str] = set()
        self.before: Callable[[str, str], Awaitable[None]] | None = None
        self.asked_count = 0
        self.epoch = 1
        self._all: dict[str, StorageNode] = {}
        for name in NAMES:
            shutil.copytree(logs / ("led" if name == "a" else "followed"), folder / name)
            self.start(name, folder / name, 2)

    def __getitem__(self, name: str) -> StorageNode:
        return self._all[name]

    def start(self, name: str, directory: Path, number: int) -> StorageNode:
        """Start a node on a directory, keeping its previous time and cluster state."""
        last = self._all.get(name)
        holder = self._all[name] = StorageNode(directory, number, last.now_ns if last else OLD_NS)
        holder.open()
        # Each node is the only replica of its own appends.
        holder.replicas.lead(_LED, [], holder.now_ns)
        holder.state = last.state if last else state_of(name, NAMES, self.epoch)
        holder.links = _Links(self, name)
        holder.shares = holder.pruned.copies = SlotCopies(
            name,
            cast(Links, holder.links),
            lambda: holder.state,
            holder,
            has_booted=lambda: True,
            is_sound=lambda: holder.is_sound,
        )
        holder.tier.slot_dropper.use(holder.replicas, holder.end_tick)
        return holder

    async def restart(self, name: str, directory: Path | None = None) -> StorageNode:
        """Stop a node cleanly and restart it, optionally on another directory."""
        last = self[name]
        assert await last.tier.stop()
        number = 3 if directory else last.number + 1
        return self.start(name, directory or last.directory, number)

    def agree(self, holders: str, told: str = NAMES, members: str = NAMES) -> None:
        """Create a new slot table and deliver it to the nodes in ``told``."""
        self.epoch += 1
        for name in told:
            self[name].state = state_of(name, holders, self.epoch, members=members)

    def prune(self) -> None:
        """Prune every node, which leaves three copies."""
        for name in NAMES:
            self[name].prune()

    def copies(self, names: str = NAMES) -> set[int]:
        """Return the distinct copy counts of all messages."""
        counts = Counter(place for name in names for place in self[name].stored())
        return set(counts.values()) | ({0} if len(counts) < COUNT * len(TOPICS) else set())

    async def stop(self) -> None:
        await asyncio.gather(*(holder.tier.stop() for holder in self._all.values()))


class _Links(DirectLinks):
    def __init__(self, holders: StorageCluster, name: str) -> None:
        self._holders, self._name = holders, name

    async def call(self, node_id: str, channel: Channel, body: bytes, timeout_s: float) -> bytes:
        self._holders.asked_count += 1
        if self._holders.before is not None:
            await self._holders.before(self._name, node_id)
        if node_id in self._holders.silent:
            raise Unavailable(f"no link to node {node_id}")
        return await self._holders[node_id].links.serve(channel, body)


@pytest.fixture(scope="session")
def logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("logs")
    with ThreadPoolExecutor(1) as thread:
        # Use a separate event loop so that the tests' loops are unaffected.
        thread.submit(asyncio.run, make_logs(folder)).result()
    return folder


@pytest.fixture
async def holders(
    logs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[StorageCluster]:
    """A cluster in which a window takes several transactions and retries have no delay."""
    use_small_rewrites(monkeypatch.setattr)
    monkeypatch.setattr("sprawl.upgrade.pruning.remote_fetch.REMOTE_FETCH_RETRY_S", 0)
    monkeypatch.setattr("sprawl.cluster.slot_copies.REMOTE_FETCH_RETRY_S", 0)
    made = StorageCluster(logs, tmp_path)
    yield made
    await made.stop()
