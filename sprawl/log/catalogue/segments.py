"""The local catalogue of the cloud tier: which segment holds which offsets.

It is derived from durable ``$sys.manifest`` records. Slots are loaded on demand into a cache of
``CATALOGUE_BYTES``. Methods may block, so call them on pool threads. See docs/design/cloud.md.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from msgspec import Struct

from sprawl._native import SegmentManifest
from sprawl.limits import CATALOGUE_BYTES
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
    MANIFEST_PART_KEY,
    MANIFEST_STATE,
    OWNER_KEY,
    SLOT_KEY,
    WATERMARK_STATE,
    Record,
    SlotSequence,
    decode_manifest_state,
    is_revision,
    original_key,
    states_of_records,
)
from sprawl.log.index.windows import Window, newest_sequences
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import decode_counter
from sprawl.native_types import CloudSpan

_SlotManifests = tuple[tuple[SegmentManifest, bytes], ...]
"""The manifests of a slot, each parsed and encoded."""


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


class CatalogueUpdate(Struct, frozen=True):
    """The changes to the cloud segment catalogue that a newly sealed log window contains.

    ``states`` are the records to write and ``removed`` the manifests to delete, both by state key.
    """

    states: Mapping[bytes, bytes]
    removed: Mapping[bytes, SegmentManifest]


class Catalogue:
    """The index of one log's cloud segments, with a per-slot cache of their manifests."""

    def __init__(self, store: LogStore) -> None:
        self._log_store = store
        self._lock = threading.Lock()
        self._cached_slots: OrderedDict[int, tuple[_SlotManifests, int]] = OrderedDict()
        self._cached_bytes = 0
        self._segment_sizes: dict[str, int] = {}
        self._segment_time_ranges: dict[str, tuple[int, int]] = {}
        # The newest key of each compacted segment, by its original key.
        self._newest_revision_keys: dict[str, str] = {}
        self.changes = 0
        """Incremented whenever manifest records are added or replicated."""

    @property
    def segments_count(self) -> int:
        """The number of committed segments."""
        return len(self._segment_sizes)

    @property
    def stored_bytes(self) -> int:
        """The total size of the committed segments."""
        return sum(self._segment_sizes.values())

    @property
    def time_range(self) -> tuple[int, int]:
        """The oldest and newest append times in all segments, or zeros if there are none."""
        times = tuple(self._segment_time_ranges.values())
        return min((t for t, _ in times), default=0), max((t for _, t in times), default=0)

    def segment_keys(self) -> list[str]:
        """Return the keys of all committed segments."""
        with self._lock:
            return list(self._segment_sizes)

    def owner_record(self) -> OwnerRecord:
        """Return the stored record of this log's bucket ownership, or a blank one."""
        return decode_owner(self._log_store.state.get(OWNER_KEY))

    def load(self) -> Iterator[tuple[int, bytes]]:
        """Yield the stored manifests in slot order, adding their segments to the statistics.

        Each item is the end position of the uploaded log window and an encoded single-slot part of
        a manifest. Call once at startup.
        """
        for name, value in self._log_store.state.items(MANIFEST_STATE):
            end_lsn, part = decode_manifest_state(name, value)
            self._count_segment(SegmentManifest(part))
            yield end_lsn, part

    def reload(self) -> None:
        """Recompute the statistics and clear the cache, after whole slots were deleted."""
        with self._lock:
            fresh = Catalogue(self._log_store)
            for _, manifest in self.manifest_parts():
                fresh._count_segment(manifest)
            self._segment_sizes, self._segment_time_ranges, self._newest_revision_keys = (
                fresh._segment_sizes,
                fresh._segment_time_ranges,
                fresh._newest_revision_keys,
            )
            self._cached_slots.clear()
            self._cached_bytes = 0
            self.changes += 1

    def count_segments(self, states: Mapping[bytes, bytes]) -> None:
        """Add the segments in the state records ``states`` to the size and time statistics.

        Recovery uses this for manifests that it has not stored yet.
        """
        for name, value in states.items():
            if name.startswith(MANIFEST_STATE):
                self._count_segment(SegmentManifest(decode_manifest_state(name, value)[1]))

    def add(self, slot: int, records: Iterable[Record]) -> None:
        """Update the cache and statistics after a slot's manifest ``records`` were stored.

        This is idempotent.
        """
        with self._lock:
            for key, part in records:
                if len(key) == MANIFEST_PART_KEY.size:
                    self._count_segment(SegmentManifest(part))
            # Invalidate the cached slot.
            self._evict_slot(slot)
            self.changes += 1

    def apply_update(self, update: CatalogueUpdate) -> None:
        """Update the cache and statistics after another node's manifest changes were stored."""
        manifests = {
            name: SegmentManifest(decode_manifest_state(name, value)[1])
            for name, value in update.states.items()
            if name.startswith(MANIFEST_STATE)
        }
        with self._lock:
            for name in (*manifests, *update.removed):
                self._evict_slot(SLOT_KEY.unpack_from(name, len(MANIFEST_STATE))[0])
            for manifest in manifests.values():
                self._count_segment(manifest)
            for manifest in update.removed.values():
                self._forget_segment(manifest.key)
            self.changes += 1

    def uploaded_offsets(
        self, slot: int, ends: Mapping[tuple[int, int], int], after: int
    ) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the (first, last) uploaded offsets of the partitions in ``ends``.

        ``ends`` maps (topic id, partition) to the end offset at which its search can stop. Only
        manifests that end after slot sequence ``after`` are read, bypassing the cache. Partitions
        that appear in none of them are omitted.
        """
        prefix, left = MANIFEST_STATE + SLOT_KEY.pack(slot), dict(ends)
        uploaded: dict[tuple[int, int], tuple[int, int]] = {}
        with self._log_store.state.view() as states:
            found = states.seek_ge(prefix + (after + 1).to_bytes(8, "big"), prefix)
            while found is not None and left:
                name, value = found
                manifest = SegmentManifest(decode_manifest_state(name, bytes(value))[1])
                for partition, end in tuple(left.items()):
                    if (listed := manifest.partition(*partition)) is not None:
                        uploaded[partition] = (
                            uploaded.get(partition, (listed.first,))[0],
                            listed.last,
                        )
                        if listed.last >= end - 1:
                            del left[partition]
                found = states.seek_ge(name + b"\0", prefix)
        return uploaded

    def invalidate_slot(self, slot: int) -> None:
        """Drop a slot from the cache, so that the next lookup sees all stored manifests."""
        with self._lock:
            self._evict_slot(slot)

    def stored_manifests(self, names: Iterable[bytes]) -> dict[bytes, SegmentManifest]:
        """Return the manifests that are still stored under the given state keys."""
        found = ((name, self._log_store.state.get(name)) for name in names)
        return {
            name: SegmentManifest(decode_manifest_state(name, value)[1])
            for name, value in found
            if value is not None
        }

    def remove(self, names: Iterable[bytes], keys: Iterable[str]) -> None:
        """Update the cache and statistics after manifests were deleted from the store.

        ``names`` are their state keys, and ``keys`` the object keys of the now unreferenced
        segments.
        """
        with self._lock:
            for name in names:
                self._evict_slot(SLOT_KEY.unpack_from(name, len(MANIFEST_STATE))[0])
            for key in keys:
                self._forget_segment(key)

    def find(
        self, slot: int, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> CloudRange | None:
        """Return the partition's first cloud range that ends at or after ``offset``, or None.

        If ``since_ns`` is nonzero, ranges appended entirely before that time are skipped.
        """
        for found in self.ranges(slot, topic_id, partition):
            if found.last >= offset and (since_ns == 0 or found.newest_ns >= since_ns):
                return found
        return None

    def ranges(self, slot: int, topic_id: int, partition: int) -> Iterator[CloudRange]:
        """Yield all cloud ranges of a partition in offset order."""
        for manifest, part in self._manifests_of_slot(slot):
            found = manifest.partition(topic_id, partition)
            if found is not None:
                yield CloudRange(
                    manifest.key,
                    part,
                    found.first,
                    found.last,
                    found.records,
                    found.log_bytes,
                    found.oldest_ns,
                    found.newest_ns,
                    found.expiry_ns,
                )

    def last_offset(self, slot: int, topic_id: int, partition: int) -> int:
        """Return a partition's highest offset in the cloud, or -1 if it has none."""
        for manifest, _ in reversed(self._manifests_of_slot(slot)):
            if (found := manifest.partition(topic_id, partition)) is not None:
                return found.last
        return -1

    def spans(self, slot: int, topic_id: int, partition: int, offset: int) -> Iterator[CloudSpan]:
        """Yield a partition's spans of records that expire together, from ``offset`` upwards."""
        for manifest, _ in self._manifests_of_slot(slot):
            found = manifest.partition(topic_id, partition)
            if found is not None and found.last >= offset:
                yield from (
                    span for span in manifest.spans(topic_id, partition) if span.last >= offset
                )

    def manifest_parts(self, slot: int | None = None) -> Iterator[tuple[bytes, SegmentManifest]]:
        """Yield (state key, manifest) for the stored manifest parts of one slot, or of all."""
        prefix = MANIFEST_STATE if slot is None else MANIFEST_STATE + SLOT_KEY.pack(slot)
        for name, value in self._log_store.state.items(prefix):
            yield name, SegmentManifest(decode_manifest_state(name, value)[1])

    def stored_parts(self, slot: int, sequence: int, segment: int) -> list[tuple[int, bytes]]:
        """Return the (window end, part) pairs that a slot has for one segment, in order."""
        return self._load_parts(
            MANIFEST_STATE + MANIFEST_PART_KEY.pack(slot, sequence, segment, 0)[:-2]
        )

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

    def _count_segment(self, manifest: SegmentManifest) -> None:
        """Record a segment's size, and widen its time range by that of one manifest part."""
        key, oldest_ns, newest_ns = manifest.key, manifest.oldest_ns, manifest.newest_ns
        original = original_key(key)
        newest = self._newest_revision_keys.get(original, original)
        if key < newest:
            return
        if key > newest:
            self._forget_segment(newest)
            self._newest_revision_keys[original] = key
        known = self._segment_time_ranges.get(key, (oldest_ns, newest_ns))
        self._segment_sizes[key] = manifest.size
        self._segment_time_ranges[key] = (min(known[0], oldest_ns), max(known[1], newest_ns))

    def _forget_segment(self, key: str) -> None:
        original = original_key(key)
        newest = self._newest_revision_keys.pop(original, original)
        self._segment_sizes.pop(newest, None)
        self._segment_time_ranges.pop(newest, None)

    def _load_parts(self, prefix: bytes) -> list[tuple[int, bytes]]:
        """Read parts in one transaction, because compaction replaces several at once."""
        parts, start = [], prefix
        with self._log_store.state.view() as states:
            while found := states.seek_ge(start, prefix):
                parts.append(decode_manifest_state(found[0], bytes(found[1])))
                start = found[0] + b"\0"
        return parts

    def _manifests_of_slot(self, slot: int) -> _SlotManifests:
        with self._lock:
            kept = self._cached_slots.get(slot)
            if kept is not None:
                self._cached_slots.move_to_end(slot)
                return kept[0]
            # Load under the lock, so that a concurrent addition is not missed.
            parts = [part for _, part in self._load_parts(MANIFEST_STATE + SLOT_KEY.pack(slot))]
            found = tuple((SegmentManifest(part), part) for part in parts)
            # Each part is cached both encoded and parsed.
            self._cache_slot(slot, found, 2 * sum(map(len, parts)))
            return found

    def _cache_slot(self, slot: int, found: _SlotManifests, size: int) -> None:
        self._evict_slot(slot)
        self._cached_slots[slot] = (found, size)
        self._cached_bytes += size
        while self._cached_bytes > CATALOGUE_BYTES and len(self._cached_slots) > 1:
            self._evict_slot(next(iter(self._cached_slots)))

    def _evict_slot(self, slot: int) -> None:
        if (kept := self._cached_slots.pop(slot, None)) is not None:
            self._cached_bytes -= kept[1]


def unapplied_states(
    records: Iterable[Record],
    catalogue: Catalogue,
    ends: Callable[[Collection[SlotSequence]], Mapping[SlotSequence, int]],
) -> dict[bytes, bytes]:
    """Return the state records for manifest records that have not been applied.

    That happens after a crash, or when another node appended them. ``ends`` maps each (slot,
    sequence) to the end of the local window that contains it, or to 0.
    """
    states: dict[bytes, bytes] = {}
    missing: list[tuple[SlotSequence, Record]] = []
    for key, value in records:
        if key == OWNER_KEY:
            # The state can be ahead of the sealed windows.
            if decode_owner(value).serial > catalogue.owner_record().serial:
                states[key] = value
            continue
        if key == BUILD_KEY:
            # Records are in log order, so the newest one wins.
            states |= states_of_records([(key, value)], 0)
            continue
        if len(key) == MANIFEST_PART_KEY.size:
            slot, sequence, _, _ = MANIFEST_PART_KEY.unpack(key)
        else:
            slot, sequence = SLOT_KEY.unpack(key)[0], decode_counter(b"cover", value)
        if catalogue.watermark(slot) < sequence:
            missing.append(((slot, sequence), (key, value)))
        elif len(key) == MANIFEST_PART_KEY.size and is_revision(value):
            states |= _revised_part_state(catalogue, key, value)
    found = ends({position for position, _ in missing})
    for position, record in missing:
        states |= states_of_records([record], found[position])
    return states


def _revised_part_state(catalogue: Catalogue, key: bytes, part: bytes) -> dict[bytes, bytes]:
    """Return the state record for a revised part, or {} if its segment is newer or deleted."""
    slot, sequence, segment, number = MANIFEST_PART_KEY.unpack(key)
    stored = catalogue.stored_parts(slot, sequence, segment)
    known, new = [SegmentManifest(one).key for _, one in stored], SegmentManifest(part).key
    if not known or max(known) > new or known[number : number + 1] == [new]:
        return {}
    return states_of_records([(key, part)], stored[0][0])
