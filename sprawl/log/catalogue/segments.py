"""The local catalogue of the cloud tier: which segment holds which offsets.

It is derived from durable ``$sys.manifest`` records, and only its totals are in memory. Methods
block: read on pool threads, and write in committer tasks.

Manifest parts are stored without loss, so peers and backups get the bytes that were replicated.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice, takewhile
from typing import Final

from msgspec import Struct

from sprawl._native import Engine, SegmentManifest
from sprawl.common.native_types import CloudSpan
from sprawl.log.catalogue.bucket_identity import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    OwnerRecord,
    SplitPositions,
    decode_id,
    decode_owner,
    decode_takeover,
)
from sprawl.log.catalogue.manifest_records import (
    BUILD_KEY,
    OWNER_KEY,
    SLOT_KEY,
    WATERMARK_STATE,
    Record,
    SlotSequence,
    original_key,
)
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.schema import (
    DROPPED_SLOTS_STATE,
    SEGMENTS_BY_KEY,
    Partition,
    RangeRow,
    Segment,
)
from sprawl.log.catalogue.updates import (
    PARTS_PER_TRANSACTION,
    FindWindowEnds,
    SlotUpdate,
    parse_updates,
)
from sprawl.log.catalogue.writer import CatalogueWriter
from sprawl.log.index.windows import Window, newest_sequences
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import decode_counter

# Bounds the duration and the memory of a read transaction.
_ROWS_PER_READ: Final = 1_024


class CloudRange(Struct, frozen=True):
    """The offsets ``[first, last]`` of one partition in one cloud segment."""

    key: str
    manifest_part: bytes
    """The encoded manifest part that describes the range."""
    first: int
    last: int
    records: int
    log_bytes: int
    oldest_ns: int
    newest_ns: int
    expiry_ns: int = 0
    """The time at which the last record expires, or 0 for never."""


class Catalogue:
    """The index of one log's cloud segments."""

    def __init__(self, store: LogStore) -> None:
        self._log_store = store
        with self.reading() as reader:
            self.totals = reader.totals()
        self.changes = 0
        """Incremented whenever manifest records are applied."""

    @property
    def segments_count(self) -> int:
        """The number of committed segments."""
        return self.totals.segments_count

    @property
    def stored_bytes(self) -> int:
        """The total size of the committed segments."""
        return self.totals.stored_bytes

    @property
    def time_range(self) -> tuple[int, int]:
        """The oldest and newest append times in all segments, or zeros if there are none."""
        totals = self.totals
        return totals.oldest_ns, totals.newest_ns

    @contextmanager
    def reading(self) -> Iterator[CatalogueReader]:
        """Open a read transaction. The thread must not read the store in another way meanwhile."""
        with self._log_store.state.view() as view:
            yield CatalogueReader(view)

    @contextmanager
    def writing(self) -> Iterator[CatalogueWriter]:
        """Store the block's changes atomically. No other thread may write meanwhile."""
        with self._log_store.state.view() as view:
            writer = CatalogueWriter(view)
            yield writer
            (states, deletes), totals = writer.finish()
        if states or deletes:
            self._log_store.state.put(states, deletes)
        self.totals = totals

    # --- Changes ---

    def plan(self, records: Iterable[Record], find_ends: FindWindowEnds) -> list[SlotUpdate]:
        """Return the updates of the slots for which some of ``records`` are not applied yet."""
        with self.reading() as reader:
            updates = {u.slot: u for u in parse_updates(records) if not u.is_applied(reader)}
            sequences = {
                (slot, sequence)
                for slot, update in updates.items()
                for sequence in update.new_sequences(reader.watermark(slot))
            }
        for (slot, sequence), end_lsn in find_ends(sequences).items():
            updates[slot].end_lsns[sequence] = end_lsn
        return list(updates.values())

    def apply(self, updates: Iterable[SlotUpdate]) -> None:
        """Apply updates of different slots in one transaction."""
        with self.writing() as writer:
            for update in updates:
                update.apply(writer)
        self.changes += 1

    def remove_parts(self, keys: Iterable[bytes]) -> None:
        """Remove manifest parts in one transaction."""
        with self.writing() as writer:
            writer.remove_parts(keys)
        self.changes += 1

    def has_dropped_slots(self) -> bool:
        """Return whether ``remove_dropped_slots`` has work left."""
        return self._log_store.state.get(DROPPED_SLOTS_STATE) is not None

    def remove_dropped_slots(self) -> None:
        """Remove the next parts of the slots in ``dropped_slots_state``, and finally that record."""
        with self.writing() as writer:
            dropped = set(SLOT_KEY.iter_unpack(writer.state(DROPPED_SLOTS_STATE) or b""))
            slots = (slot for slot in writer.used_slots() if (slot,) in dropped)
            rows = (row for slot in slots for row in writer.parts_from(SLOT_KEY.pack(slot)))
            keys = [row.key for row in islice(rows, PARTS_PER_TRANSACTION)]
            writer.remove_parts(keys)
            if len(keys) < PARTS_PER_TRANSACTION:
                writer.deletes.append(DROPPED_SLOTS_STATE)
        self.changes += 1

    # --- Segments ---

    def segments(self, prefix: str = "") -> Iterator[Segment]:
        """Yield every referenced revision whose original key has ``prefix``, by original key."""
        prefix = original_key(prefix)
        start = prefix.encode()
        while True:
            with self.reading() as reader:
                following = islice(reader.segments(SEGMENTS_BY_KEY, start), _ROWS_PER_READ)
                found = list(
                    takewhile(lambda one: one.key_row.startswith(prefix.encode()), following)
                )
            yield from found
            if len(found) < _ROWS_PER_READ:
                return
            start = found[-1].key_row + b"\0"

    def days(self) -> list[str]:
        """Return the ``YYYY-MM-DD`` dates in the segments' keys, in ascending order."""
        return [folder.rpartition("=")[2] for folder in self._key_prefixes("/")]

    def build_names(self) -> set[str]:
        """Return the names of the builds that have segments."""
        return {prefix.rpartition("/")[2] for prefix in self._key_prefixes("-")}

    def _key_prefixes(self, separator: str) -> list[str]:
        """Return the distinct segment keys up to their last ``separator``, with one seek each."""
        prefixes, start = list[str](), b""
        while True:
            with self.reading() as reader:
                for _ in range(_ROWS_PER_READ):
                    if (key := reader.next_segment_key(start)) is None:
                        return prefixes
                    prefixes.append(key.rpartition(separator)[0])
                    start = prefixes[-1].encode() + b"\xff"

    # --- Manifest parts ---

    def used_slots(self) -> list[int]:
        """Return the slots that have manifest parts, in ascending order."""
        with self.reading() as reader:
            return list(reader.used_slots())

    def manifest_parts(self, slot: int | None = None) -> Iterator[tuple[bytes, SegmentManifest]]:
        """Yield the key and contents of each manifest part of one slot, or of all."""
        for one in self.used_slots() if slot is None else [slot]:
            with self.reading() as reader:
                rows = reader.parts_from(SLOT_KEY.pack(one))
                parts = [(row.key, reader.manifest(row)) for row in rows]
            yield from parts

    def stored_manifests(self, keys: Iterable[bytes]) -> dict[bytes, SegmentManifest]:
        """Return the parts that are still stored under the given keys."""
        with self.reading() as reader:
            return {row.key: reader.manifest(row) for row in filter(None, map(reader.part, keys))}

    # --- Partition ranges ---

    def find(
        self, slot: int, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> CloudRange | None:
        """Return the partition's first cloud range that ends at or after ``offset``, or None.

        If ``since_ns`` is nonzero, ranges appended entirely before that time are skipped.
        """
        key = slot, topic_id, partition
        with self.reading() as reader:
            if since_ns:
                offset = max(offset, reader.bisect(key, lambda row: row.newest_ns_max >= since_ns))
            found = (_cloud_range(reader, key, row) for row in reader.ranges(key, offset))
            return next((one for one in found if not since_ns or one.newest_ns >= since_ns), None)

    def ranges(
        self, slot: int, topic_id: int, partition: int, offset: int = 0
    ) -> Iterator[CloudRange]:
        """Yield a partition's ranges that end at or after ``offset``, reading them on demand."""
        key, count = (slot, topic_id, partition), 2
        while True:
            with self.reading() as reader:
                rows = islice(reader.ranges(key, offset), count)
                found = [_cloud_range(reader, key, row) for row in rows]
            yield from found
            if len(found) < count:
                return
            offset, count = found[-1].last + 1, min(2 * count, _ROWS_PER_READ)

    def retained_ranges(
        self, engine: Engine, slot: int, topic_id: int, partition: int
    ) -> Iterator[CloudRange]:
        """Yield a partition's ranges that its log start offset has not passed."""
        with self.reading() as reader:
            offset = reader.bisect(
                (slot, topic_id, partition),
                lambda row: engine.partitions.is_needed(topic_id, partition, row.last + 1),
            )
        return self.ranges(slot, topic_id, partition, offset)

    def last_offset(self, slot: int, topic_id: int, partition: int, below: int = 2**63) -> int:
        """Return the last offset of the partition's last range that starts ``below``, or -1."""
        key = slot, topic_id, partition
        with self.reading() as reader:
            row = next(reader.ranges(key, below), None)
            if row is None or row.first >= below:
                row = next(reader.ranges_before(key, below), None)
            return -1 if row is None else row.last

    def spans(self, slot: int, topic_id: int, partition: int, offset: int) -> Iterator[CloudSpan]:
        """Yield a partition's spans of records that expire together, from ``offset`` upwards."""
        for found in self.ranges(slot, topic_id, partition, offset):
            spans = SegmentManifest(found.manifest_part).spans(topic_id, partition)
            yield from (span for span in spans if span.last >= offset)

    def uploaded_offsets(
        self, slot: int, ends: Mapping[tuple[int, int], int], after: int
    ) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the (first, last) uploaded offsets of the partitions in ``ends``.

        ``ends`` maps (topic id, partition) to the end offset at which its search can stop. Only
        segments that end after slot sequence ``after`` count. Partitions without any are omitted.
        """
        uploaded: dict[tuple[int, int], tuple[int, int]] = {}
        with self.reading() as reader:
            for partition, end in ends.items():
                key = slot, *partition
                reaching = next(reader.ranges(key, end - 1), None)
                earlier = reader.ranges_before(key, reaching.last + 1 if reaching else end)
                if rows := list(takewhile(lambda row: row.sequence > after, earlier)):
                    uploaded[partition] = rows[-1].first, rows[0].last
        return uploaded

    # --- Watermarks and bucket identity ---

    def owner_record(self) -> OwnerRecord:
        """Return the stored record of this log's bucket ownership, or a blank one."""
        return decode_owner(self._log_store.state.get(OWNER_KEY))

    def is_uploaded(self, window: Window) -> bool:
        """Return True if a sealed log window has entries and all of them have been uploaded."""
        newest = newest_sequences(self._log_store.index, window)
        return bool(newest) and all(self.watermark(slot) >= at for slot, at in newest.items())

    def watermark(self, slot: int) -> int:
        """Return the sequence up to which a slot has been uploaded, or -1."""
        return self._log_store.state.get_counter(WATERMARK_STATE + SLOT_KEY.pack(slot), -1)

    def watermarks(self) -> list[SlotSequence]:
        """Return (slot, last uploaded sequence) for every slot with uploads, in slot order."""
        return [
            (SLOT_KEY.unpack_from(name, len(WATERMARK_STATE))[0], decode_counter(name, value))
            for name, value in self._log_store.state.items(WATERMARK_STATE)
        ]

    def open_build(self) -> str:
        """Return the space-separated names of the builds that some slots have yet to commit."""
        return (self._log_store.state.get(BUILD_KEY) or b"").decode()

    def cluster_id(self) -> str:
        """Return the hex cluster id under which replicas store their objects, or "" if unset."""
        return decode_id(CLUSTER_STATE, self._log_store.state.get(CLUSTER_STATE))

    def history(self) -> str:
        """Return the history id in hex, or "" if it is not yet assigned.

        This random id distinguishes this log's cloud objects from those of any other log.
        """
        return decode_id(HISTORY_STATE, self._log_store.state.get(HISTORY_STATE))

    def bucket_binding(self) -> str:
        """Return the bucket identity agreed by replicas that enabled the cloud tier later.

        The result is 64 hex digits: the cluster id (the object prefix), then the history id (which
        identifies the owning log). It is "" if there is no such agreement.
        """
        return (self._log_store.state.get(BINDING_STATE) or b"").hex()

    def pending_takeover(self) -> tuple[str, SplitPositions]:
        """Describe the log whose cloud segments this one has yet to take over.

        Return its hex history id and the last (epoch, sequence) of each slot when this log split
        from it. Both are empty if no takeover is pending.
        """
        return decode_takeover(self._log_store.state.get(TAKEOVER_STATE) or b"")


def dropped_slots_state(slots: Iterable[int]) -> dict[bytes, bytes]:
    """Encode the slots of a drop. Their parts can be too many for the drop's own transaction."""
    return {DROPPED_SLOTS_STATE: b"".join(map(SLOT_KEY.pack, slots))}


def _cloud_range(reader: CatalogueReader, partition: Partition, row: RangeRow) -> CloudRange:
    part = reader.encoded(reader.part_of(partition, row))
    manifest = SegmentManifest(part)
    span = manifest.partition(*partition[1:])
    assert span is not None, "a range is stored together with its part"
    times = span.oldest_ns, span.newest_ns, span.expiry_ns
    return CloudRange(manifest.key, part, row.first, row.last, row.records, row.log_bytes, *times)
