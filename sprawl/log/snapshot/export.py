"""Serve slot snapshots to other nodes, one page per request.

The cursor holds all state of a transfer, so it survives lost links and restarts. Entries come from
one pass over the sealed windows. Checkpoints are read afterwards and may be newer, which is
harmless: the receiver replays the log from the end of the pass before it can lead.
"""

from bisect import bisect_left
from enum import IntEnum
from functools import partial
from itertools import islice
from typing import Annotated, Final

from msgspec import Meta, Struct, msgpack

from sprawl._native import Engine
from sprawl.common.model import ALL_SLOTS, Slots, slot_bits, slots_of
from sprawl.errors import Unavailable
from sprawl.limits import (
    EXPORT_PAGE_WINDOWS_MAX,
    SNAPSHOT_FINAL_HOLD_S,
    SNAPSHOT_HOLD_S,
    SNAPSHOT_PAGE_ENTRIES_MAX,
)
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.catalogue.manifest_records import MANIFEST_PART_KEY
from sprawl.log.catalogue.slot_export import export_cloud_page
from sprawl.log.checkpoint.publisher_ids import saved_publisher_ids
from sprawl.log.checkpoint.transactions import trim_count
from sprawl.log.export import states
from sprawl.log.export.batches import BatchReader
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.index.floors import load_floors
from sprawl.log.index.windows import INTERNAL_ID_MAX, IndexCorrupted
from sprawl.log.snapshot.messages import Page, PageContent, Request, decode
from sprawl.log.tier import DiskTier
from sprawl.log.wire_types import Number, Slot

_MANIFEST_TOPIC_ID: Final = 2


class _Phase(IntEnum):
    CLOUD = 0
    ENTRIES = 1
    OFFSETS = 2
    DEDUP = 3
    RECORDS = 4
    METADATA = 5
    PUBLISHER_IDS = 6
    TRANSACTIONS = 7
    DONE = 8


class _Cursor(Struct, array_like=True):
    phase: _Phase
    lsn: Number
    """The position of the pass over the windows."""
    head_lsn: Number
    """The end of the log when the transfer began."""
    total_bytes: Number
    floor_lsn: Number
    """The newest floor of the slots, which rises if one of them is dropped."""
    log_id: bytes
    cleaned_bytes: Number = 0
    """The bytes that had been removed from the windows ahead of the pass."""
    position: states.Position = states.START
    trim_count: Number = 0
    """How often aborted ranges had been deleted when the transfer began."""
    cloud_positions: dict[Slot, Annotated[bytes, Meta(max_length=MANIFEST_PART_KEY.size)]] = {}
    """The progress of the unfinished slots in the cloud phase, after its first page."""

    def advance(self, position: states.Position | None) -> None:
        """Continue at ``position``, or with the next phase."""
        self.position = position or states.START
        if position is None:
            self.phase = _Phase(self.phase + 1)


def _slots_in_bitmap(slots: list[int], bitmap: Slots) -> list[int]:
    """Return the ``slots`` that are in ``bitmap``. Each page asks, and it is normally empty."""
    return [slot for slot in slots if bitmap >> slot & 1] if bitmap else []


class SnapshotExporter:
    """The source's side of slot snapshots."""

    def __init__(self, engine: Engine, disk: DiskTier) -> None:
        self._engine = engine
        self._disk = disk
        self._replicas = engine.replicas
        self._slot_snapshots = self._replicas.snapshots
        self._batch_reader = BatchReader(disk.store, disk.windows, self._is_sent_as_entry)

    def _is_sent_as_entry(self, topic_id: int, partition: int, end: int) -> bool:
        """Select retained batches and manifest records. Other records are sent from checkpoints."""
        return topic_id == _MANIFEST_TOPIC_ID or self._engine.partitions.is_needed(
            topic_id, partition, end
        )

    def corrupt_slots(self) -> Slots:
        """Return the slots with known corruption, or all slots if it cannot be attributed."""
        corruption, locator = self._disk.corruption, PartitionLocator(self._engine, None)
        if not corruption.repairable_count:
            return 0
        if corruption.repairable_count > len(ranges := corruption.offset_ranges()):
            return ALL_SLOTS
        slots = (
            partition if topic_id <= INTERNAL_ID_MAX else locator.slot(topic_id, partition)
            for topic_id, partition, *_ in ranges
        )
        return slots_of(slot for slot in slots if slot is not None and ALL_SLOTS >> slot)

    async def read(self, receiver: str, request: Request) -> Page:
        """Return the requested page, after repairing the corrupt batches in it.

        Raises InvalidRequest, LogDamaged, and Unavailable if a repair must wait for a peer.
        """
        page, repair = await self._read_locked(receiver, request), self._disk.batch_repair
        # Known corruption rejects the first attempt, and the second may find more.
        for _ in range(2):
            if not (page.corrupt and repair.is_enabled):
                break
            if not await repair.round():
                raise Unavailable("a corrupt batch awaits an unreachable peer", retry_after_s=1)
            page = await self._read_locked(receiver, request)
        return page

    async def _read_locked(self, receiver: str, request: Request) -> Page:
        disk = self._disk
        disk.pins.pin(receiver, SNAPSHOT_HOLD_S)
        log_id = await disk.replica.log_id()
        try:
            async with disk.windows.rewriting:
                page = await self._read_page(request, log_id)
        except IndexCorrupted as error:
            await disk.index_repair.rebuild(error.window)
            raise
        if not page.cursor:
            disk.pins.pin(receiver, SNAPSHOT_FINAL_HOLD_S)
        return page

    async def _read_page(self, request: Request, log_id: bytes) -> Page:
        slots = sorted(set(request.slots))
        floors = await self._disk.pool.run(partial(load_floors, self._disk.store.state))
        floor_lsn = max((floors.get(slot, 0) for slot in slots), default=0)
        if request.cursor:
            cursor = decode(request.cursor, _Cursor)
        else:
            cursor = self._initial_cursor(request, log_id, floor_lsn)
            cursor.trim_count = await self._trim_count()
        if cursor.log_id != log_id or cursor.floor_lsn < floor_lsn or cursor.phase == _Phase.DONE:
            return Page(unavailable=slots)
        if unavailable := self._unavailable_slots(slots, cursor):
            return Page(unavailable=unavailable)
        known = 0 if request.mode == "salvage" else self.corrupt_slots()
        if corrupt := _slots_in_bitmap(slots, known):
            return Page(corrupt=corrupt)
        content = PageContent(
            downtime=[] if request.cursor else list(self._engine.clock.downtime())
        )
        is_backlog = cursor.lsn < cursor.head_lsn
        if cursor.phase != _Phase.ENTRIES:
            await self._read_states(slots, cursor, content)
            if content.transactions and await self._trim_count() != cursor.trim_count:
                # The receiver may have aborted batches that the checkpoint no longer lists.
                return Page(unavailable=slots)
        elif rejection := await self._read_entries(request, cursor, content):
            return rejection
        if request.mode == "salvage" and content.are_offsets_final:
            # The last batch may have been omitted, and its offsets must not be assigned again.
            content.starts = [
                (
                    topic_id,
                    partition,
                    start,
                    self._slot_snapshots.committed_end(topic_id, partition),
                )
                for topic_id, partition, start, _ in content.starts
            ]
        elif content.are_offsets_final and (lost := self._disk.corruption.unrecoverable_ranges()):
            ends = {(topic_id, partition): end for topic_id, partition, _, end in sorted(lost)}
            content.starts = [
                (topic_id, partition, start, max(resumed, ends.get((topic_id, partition), 0)))
                for topic_id, partition, start, resumed in content.starts
            ]
        cursor.cleaned_bytes = self._cleaned_bytes(cursor.lsn)
        # A slot may have left this node during the read.
        if unavailable := self._unavailable_slots(slots, cursor):
            return Page(unavailable=unavailable)
        is_check = request.mode == "verify"
        is_last = cursor.phase == (_Phase.OFFSETS if is_check else _Phase.DONE)
        return Page(
            cursor=b"" if is_last else msgpack.encode(cursor),
            content=b"" if is_check else msgpack.encode(content),
            total_bytes=cursor.total_bytes,
            throttled_bytes=len(content.entries) if is_backlog else 0,
        )

    def _initial_cursor(self, request: Request, log_id: bytes, floor_lsn: int) -> _Cursor:
        has_cloud = self._disk.catalogue is not None and request.mode != "verify"
        return _Cursor(
            phase=_Phase.CLOUD if has_cloud else _Phase.ENTRIES,
            lsn=self._first_lsn(),
            head_lsn=self._engine.head_lsn(),
            total_bytes=self._slot_snapshots.written_partitions(slot_bits(slots_of(request.slots)))[
                1
            ],
            floor_lsn=floor_lsn,
            log_id=log_id,
            cleaned_bytes=self._cleaned_bytes(0),
        )

    async def _trim_count(self) -> int:
        return await self._disk.pool.run(partial(trim_count, self._disk.store.state))

    def _first_lsn(self) -> int:
        windows = self._disk.windows.all
        return windows[0].first_lsn if windows else self._disk.sealer.sealed_lsn

    def _cleaned_bytes(self, lsn: int) -> int:
        return sum(one.cleaned_bytes for one in self._disk.windows.parts(lsn))

    def _unavailable_slots(self, slots: list[int], cursor: _Cursor) -> list[int]:
        """Select the slots that this node lacks, or whose transfer must start again.

        Retention ahead of the pass is harmless, because pages carry the log start offsets.
        """
        disk = self._disk
        lacking = disk.pruning.slots
        if cursor.phase <= _Phase.ENTRIES:
            if disk.catalogue is not None and cursor.lsn < self._first_lsn():
                # The deleted windows are missing from the cloud index that was sent.
                return slots
            if cursor.cleaned_bytes != self._cleaned_bytes(cursor.lsn):
                # Compaction may have removed the tombstone of a record that was sent.
                lacking |= slots_of(one.slots[0] for one in disk.compactor.partitions())
        absent = self._slot_snapshots.absent_slots(slots)
        return sorted({*absent, *_slots_in_bitmap(slots, lacking)})

    async def _read_entries(
        self, request: Request, cursor: _Cursor, content: PageContent
    ) -> Page | None:
        """Fill a page with entries, or return a rejection if some cannot be read."""
        disk = self._disk
        candidates = disk.windows.candidates_of_slots(request.slots, cursor.lsn)
        if windows := list(islice(candidates, EXPORT_PAGE_WINDOWS_MAX)):
            bits = slot_bits(slots_of(request.slots))
            found = await disk.pool.run(partial(self._batch_reader.read, windows, bits, cursor.lsn))
            pruned = {one.batch.slot for one in found.unreadable if one.is_pruned}
            corrupt = {
                (
                    batch.topic_id,
                    batch.partition,
                    batch.base,
                    batch.base + batch.records,
                ): batch.slot
                for batch, _, is_pruned in found.unreadable
                if not is_pruned
            }
            # The batches that no node has are omitted.
            unrepaired = corrupt.keys() - disk.corruption.unrecoverable_ranges()
            for offsets in unrepaired:
                disk.corruption.record(CorruptRange(*offsets, "the entry fails its checksum"))
            if pruned or (unrepaired and request.mode != "salvage"):
                slots = {corrupt[offsets] for offsets in unrepaired}
                return Page(unavailable=sorted(pruned), corrupt=sorted(slots))
            content.entries, cursor.lsn = b"".join(found.entries), found.next_lsn
            self._add_partition_metadata(sorted(found.partitions), content)
        if not windows or cursor.lsn == disk.sealer.sealed_lsn:
            content.ends, cursor.lsn = (
                self._slot_snapshots.sealed_ends(request.slots),
                disk.sealer.sealed_lsn,
            )
            cursor.advance(None)
        return None

    async def _read_states(self, slots: list[int], cursor: _Cursor, content: PageContent) -> None:
        """Fill a page with checkpointed state, until one of the phases has more than fits."""
        rest = None
        while rest is None and cursor.phase not in (_Phase.ENTRIES, _Phase.DONE):
            rest = await self._read_phase(slots, cursor, content)
            cursor.advance(rest)

    async def _read_phase(
        self, slots: list[int], cursor: _Cursor, content: PageContent
    ) -> states.Position | None:
        """Fill a page with the items of the cursor's phase, and return the next position."""
        disk, first, bits = self._disk, cursor.position, slot_bits(slots_of(slots))
        store, run = disk.store, disk.pool.run
        remaining = slots[bisect_left(slots, first[0]) :]
        rest = None
        match cursor.phase:
            case _Phase.CLOUD if disk.catalogue is not None:
                known = cursor.cloud_positions or dict.fromkeys(slots, b"")
                positions = {slot: known[slot] for slot in slots if slot in known}
                content.cloud, cursor.cloud_positions = await run(
                    partial(export_cloud_page, store, disk.catalogue, positions)
                )
                rest = states.START if cursor.cloud_positions else None
                partitions = await run(partial(states.cloud_partitions, content.cloud))
                self._add_partition_metadata(sorted(partitions), content)
            case _Phase.OFFSETS:
                written = self._slot_snapshots.written_partitions(bits)[0]
                start = bisect_left(written, (first[0], int.from_bytes(first[1])))
                end = start + SNAPSHOT_PAGE_ENTRIES_MAX
                self._add_partition_metadata(written[start:end], content)
                content.are_offsets_final = True
                if end < len(written):
                    rest = written[end][0], written[end][1].to_bytes(2)
            case _Phase.DEDUP:
                since_ns = self._engine.dedup.remembered_since(self._engine.clock.newest_ns())
                lsns = range(first[0], max(cursor.lsn, 1))
                recent = partial(states.dedup_items, store, disk.windows.all, lsns, since_ns)
                values, rest = await run(lambda: states.take_page(recent(), first))
                content.dedup = [
                    kept
                    for value in values
                    if (kept := self._slot_snapshots.filter_dedup(value, bits))
                ]
            case _Phase.RECORDS:
                items = states.subscription_items(store, remaining)
                content.records, rest = await run(lambda: states.take_page(items, first))
            case _Phase.METADATA:
                exported = ((slot, self._replicas.export_metadata(slot)) for slot in remaining)
                sized = (((slot, b""), len(data), data) for slot, data in exported)
                content.metadata, rest = states.take_page(sized, first)
            case _Phase.PUBLISHER_IDS:
                saved = (
                    ((0, name), len(value), (at_ns, value))
                    for name, at_ns, value in saved_publisher_ids(store.state, first[1])
                )
                dated, rest = await run(lambda: states.take_page(saved, first))
                content.publisher_ids = [
                    (at_ns, kept)
                    for at_ns, value in dated
                    if (kept := self._slot_snapshots.filter_dedup(value, bits))
                ]
            case _Phase.TRANSACTIONS:
                checkpoints = states.transaction_items(store, remaining)
                content.transactions, rest = await run(lambda: states.take_page(checkpoints, first))
        return rest

    def _add_partition_metadata(
        self, partitions: list[tuple[int, int]], content: PageContent
    ) -> None:
        """Add the topic records and the current log start offsets of a page's partitions."""
        content.topics = self._engine.topics.states(sorted({topic for topic, _ in partitions}))
        content.starts = self._slot_snapshots.partition_offsets(partitions)
