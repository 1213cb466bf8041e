"""The local catalogue of the cloud tier: which segment holds which offsets.

It is derived from durable ``$sys.manifest`` records. A piece is the part of a segment's manifest
that belongs to one slot, and a build is the upload of one window. Slots are loaded on demand into a
cache of ``CATALOGUE_BYTES``. Methods may block, so call them on pool threads. See
docs/design/cloud.md.

| state | key | value |
|---|---|---|
| ``cold:`` | slot u16, last slot sequence u64, part u16, piece u16 | end of its window u64le, piece |
| ``cover:`` | slot u16 | slot sequence up to which everything is in the cloud |
| ``history`` | | 16 bytes: id of the log that owns the objects in the bucket |
| ``cluster`` | | 16 bytes: object prefix; written before replicating, or once all replicas are bound |
| ``pledge`` | | 32 bytes: cluster id and history id agreed by replicas that enabled the tier later |
| ``owner`` | | ``OwnerRecord`` as JSON |
| ``build`` | | space-separated names of the builds that some slots have yet to commit |
"""

import secrets
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct

from sprawl._native import SegmentManifest, snapshot_entries
from sprawl.errors import LogDamaged, StartError
from sprawl.limits import CATALOGUE_BYTES, MANIFEST_PART_BYTES
from sprawl.log.catalogue.owner_record import OWNER_KEY, OwnerRecord, decode_owner
from sprawl.log.catalogue.revision_keys import original_key
from sprawl.log.index.windows import Window, newest_sequences
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.log_store import FORMAT_STATE, REPLICA_STATE, LogStore, require_format
from sprawl.log.store.state_store import decode_counter, encode_counter, first_states

COLD_STATE: Final = b"cold:"
COVER_STATE: Final = b"cover:"
HISTORY_STATE: Final = b"history"
CLUSTER_STATE: Final = b"cluster"
BINDING_STATE: Final = b"pledge"

TAKEOVER_STATE: Final = b"heir"
"""State key for a pending bucket takeover: the previous owner's history id, then ``Held``."""

BUILD_KEY: Final = b"build"
"""Record key and state key of the name of the upload that is being committed."""

MANIFEST_PART_KEY: Final = struct.Struct(">HQHH")
"""Key of a manifest record: slot, last covered sequence, part of the upload, piece number."""

_SLOT: Final = struct.Struct(">H")
_LSN: Final = struct.Struct("<Q")
_HELD: Final = struct.Struct("<HIQ")
_ID_BYTES: Final = 16

Held = Mapping[int, tuple[int, int]]
"""The last (epoch, sequence) of each slot when a log continued without its other replicas."""

Cover = tuple[int, int, int, int]
"""Slot, highest epoch, first and last slot sequence."""

_Slot = tuple[tuple[SegmentManifest, bytes], ...]
"""The manifests of a slot, each parsed and encoded."""

ColdSpan = tuple[int, int, int, int, int, int, int, int, int, int]
"""Cloud records that expire together, as returned by ``SegmentManifest.spans``."""


Record = tuple[bytes, bytes]
"""Key and value of a record of ``$sys.manifest``."""

Place = tuple[int, int]
"""Slot and slot sequence."""


class ColdRange(Struct, frozen=True):
    """The offsets ``[first, last]`` of one partition in one cloud segment."""

    key: str
    piece: bytes
    """The encoded manifest piece that describes the range."""
    first: int
    last: int
    records: int
    log_bytes: int
    oldest_ns: int
    newest_ns: int
    expiry_ns: int = 0
    """The time at which the last record expires, or 0 for never."""


def slot_records(
    covers: Iterable[Cover], manifests: Iterable[SegmentManifest]
) -> list[tuple[int, list[Record]]]:
    """Build the ``$sys.manifest`` records that commit an upload, as (slot, records) pairs.

    ``covers`` gives the uploaded sequence range of each slot. A slot's list holds its parts of the
    segment manifests, followed by a record of its last uploaded sequence.
    """
    last = {slot: sequence for slot, _, _, sequence in covers}
    records: dict[int, list[Record]] = {slot: [] for slot in sorted(last)}
    for manifest in manifests:
        for slot, pieces in manifest.slots(MANIFEST_PART_BYTES):
            records[slot] += [
                (MANIFEST_PART_KEY.pack(slot, last[slot], manifest.part[0], number), piece)
                for number, piece in enumerate(pieces)
            ]
    for slot, of_slot in records.items():
        of_slot.append((_SLOT.pack(slot), encode_counter(last[slot])))
    return list(records.items())


def manifest_records(value: bytes) -> list[Record]:
    """Extract the ``$sys.manifest`` records from one value of a sealed log window's index.

    ``value`` is from the state section, which holds the records of the internal topics.
    """
    return [
        (key, state)
        for key, state in snapshot_entries(value)
        if state is not None
        and (key in (BUILD_KEY, OWNER_KEY) or len(key) in (_SLOT.size, MANIFEST_PART_KEY.size))
    ]


def removed_pieces(value: bytes) -> list[bytes]:
    """Return the state keys of the segment manifests that have tombstones in ``value``.

    ``value`` is from a log window index's state section, which holds internal topic records.
    """
    return [
        COLD_STATE + key
        for key, state in snapshot_entries(value)
        if state is None and len(key) == MANIFEST_PART_KEY.size
    ]


def states_of_records(records: Iterable[Record], end_lsn: int) -> dict[bytes, bytes]:
    """Convert ``$sys.manifest`` records to key-value pairs for the store's state database.

    ``end_lsn`` is the end of the local log window that holds the uploaded data, or 0 if deleted.
    """
    states: dict[bytes, bytes] = {}
    for key, value in records:
        if len(key) == MANIFEST_PART_KEY.size:
            states[COLD_STATE + key] = _LSN.pack(end_lsn) + value
        elif len(key) == _SLOT.size:
            states[COVER_STATE + key] = value
        else:
            states[key] = value
    return states


class CatalogueUpdate(Struct, frozen=True):
    """The changes to the cloud segment catalogue that a newly sealed log window contains.

    ``states`` are the records to write and ``removed`` the manifests to delete, both by state key.
    """

    states: Mapping[bytes, bytes]
    removed: Mapping[bytes, SegmentManifest]


class Catalogue:
    """The index of one log's cloud segments, with a per-slot cache of their manifests."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._slots: OrderedDict[int, tuple[_Slot, int]] = OrderedDict()
        self._loaded_bytes = 0
        self._sizes: dict[str, int] = {}
        self._times: dict[str, tuple[int, int]] = {}
        # The newest key of each compacted segment, by its original key.
        self._revisions: dict[str, str] = {}
        self.changes = 0
        """Incremented whenever manifest records are added or replicated."""

    @property
    def segments_count(self) -> int:
        """The number of committed segments."""
        return len(self._sizes)

    @property
    def stored_bytes(self) -> int:
        """The total size of the committed segments."""
        return sum(self._sizes.values())

    @property
    def times(self) -> tuple[int, int]:
        """The oldest and newest append times in all segments, or zeros if there are none."""
        times = tuple(self._times.values())
        return min((t for t, _ in times), default=0), max((t for _, t in times), default=0)

    def segment_keys(self) -> list[str]:
        """Return the keys of all committed segments."""
        with self._lock:
            return list(self._sizes)

    def owner(self) -> OwnerRecord:
        """Return the stored record of this log's bucket ownership, or a blank one."""
        return decode_owner(self._store.state.get(OWNER_KEY))

    def load(self) -> Iterator[tuple[int, bytes]]:
        """Yield the stored manifests in slot order, adding their segments to the statistics.

        Each item is the end position of the uploaded log window and an encoded single-slot part of
        a manifest. Call once at startup.
        """
        for name, value in self._store.state.items(COLD_STATE):
            end_lsn, piece = _stored(name, value)
            self._count_segment(SegmentManifest(piece))
            yield end_lsn, piece

    def reload(self) -> None:
        """Recompute the statistics and clear the cache, after whole slots were deleted."""
        with self._lock:
            fresh = Catalogue(self._store)
            for _, manifest in self.pieces():
                fresh._count_segment(manifest)
            self._sizes, self._times, self._revisions = fresh._sizes, fresh._times, fresh._revisions
            self._slots.clear()
            self._loaded_bytes = 0
            self.changes += 1

    def count(self, states: Mapping[bytes, bytes]) -> None:
        """Add the segments in the state records ``states`` to the size and time statistics.

        Recovery uses this for manifests that it has not stored yet.
        """
        for name, value in states.items():
            if name.startswith(COLD_STATE):
                self._count_segment(SegmentManifest(_stored(name, value)[1]))

    def add(self, slot: int, records: Iterable[Record]) -> None:
        """Update the cache and statistics after a slot's manifest ``records`` were stored.

        This is idempotent.
        """
        with self._lock:
            for key, piece in records:
                if len(key) == MANIFEST_PART_KEY.size:
                    self._count_segment(SegmentManifest(piece))
            # Invalidate the cached slot.
            self._evict_slot(slot)
            self.changes += 1

    def learn(self, learned: CatalogueUpdate) -> None:
        """Update the cache and statistics after another node's manifest changes were stored."""
        manifests = {
            name: SegmentManifest(_stored(name, value)[1])
            for name, value in learned.states.items()
            if name.startswith(COLD_STATE)
        }
        with self._lock:
            for name in (*manifests, *learned.removed):
                self._evict_slot(_SLOT.unpack_from(name, len(COLD_STATE))[0])
            for manifest in manifests.values():
                self._count_segment(manifest)
            for manifest in learned.removed.values():
                self._forget_segment(manifest.key)
            self.changes += 1

    def moved(
        self, slot: int, ends: Mapping[tuple[int, int], int], after: int
    ) -> dict[tuple[int, int], tuple[int, int]]:
        """Return the (first, last) uploaded offsets of the partitions in ``ends``.

        ``ends`` maps (topic id, partition) to the end offset at which its search can stop. Only
        manifests that end after slot sequence ``after`` are read, bypassing the cache. Partitions
        that appear in none of them are omitted.
        """
        prefix, left = COLD_STATE + _SLOT.pack(slot), dict(ends)
        moved: dict[tuple[int, int], tuple[int, int]] = {}
        with self._store.state.view() as states:
            found = states.seek_ge(prefix + (after + 1).to_bytes(8, "big"), prefix)
            while found is not None and left:
                name, value = found
                manifest = SegmentManifest(_stored(name, bytes(value))[1])
                for place, end in tuple(left.items()):
                    if (there := manifest.partition(*place)) is not None:
                        moved[place] = moved.get(place, (there[3],))[0], there[4]
                        if there[4] >= end - 1:
                            del left[place]
                found = states.seek_ge(name + b"\0", prefix)
        return moved

    def invalidate_slot(self, slot: int) -> None:
        """Drop a slot from the cache, so that the next lookup sees all stored manifests."""
        with self._lock:
            self._evict_slot(slot)

    def removed(self, names: Iterable[bytes]) -> dict[bytes, SegmentManifest]:
        """Return the manifests that are still stored under the given state keys."""
        found = ((name, self._store.state.get(name)) for name in names)
        return {
            name: SegmentManifest(_stored(name, value)[1])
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
                self._evict_slot(_SLOT.unpack_from(name, len(COLD_STATE))[0])
            for key in keys:
                self._forget_segment(key)

    def find(
        self, slot: int, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> ColdRange | None:
        """Return the partition's first cloud range that ends at or after ``offset``, or None.

        If ``since_ns`` is nonzero, ranges appended entirely before that time are skipped.
        """
        for found in self.ranges(slot, topic_id, partition):
            if found.last >= offset and (since_ns == 0 or found.newest_ns >= since_ns):
                return found
        return None

    def ranges(self, slot: int, topic_id: int, partition: int) -> Iterator[ColdRange]:
        """Yield all cloud ranges of a partition in offset order."""
        for manifest, piece in self._of_slot(slot):
            found = manifest.partition(topic_id, partition)
            if found is not None:
                _, _, _, first, last, records, oldest_ns, newest_ns, log_bytes, expiry_ns = found
                yield ColdRange(
                    manifest.key,
                    piece,
                    first,
                    last,
                    records,
                    log_bytes,
                    oldest_ns,
                    newest_ns,
                    expiry_ns,
                )

    def last(self, slot: int, topic_id: int, partition: int) -> int:
        """Return a partition's highest offset in the cloud, or -1 if it has none."""
        for manifest, _ in reversed(self._of_slot(slot)):
            if (found := manifest.partition(topic_id, partition)) is not None:
                return found[4]
        return -1

    def spans(self, slot: int, topic_id: int, partition: int, low: int) -> Iterator[ColdSpan]:
        """Yield a partition's spans of records that expire together, from offset ``low`` upwards."""
        for manifest, _ in self._of_slot(slot):
            found = manifest.partition(topic_id, partition)
            if found is not None and found[4] >= low:
                yield from (span for span in manifest.spans(topic_id, partition) if span[4] >= low)

    def pieces(self, slot: int | None = None) -> Iterator[tuple[bytes, SegmentManifest]]:
        """Yield (state key, manifest) for the stored manifest pieces of one slot, or of all."""
        prefix = COLD_STATE if slot is None else COLD_STATE + _SLOT.pack(slot)
        for name, value in self._store.state.items(prefix):
            yield name, SegmentManifest(_stored(name, value)[1])

    def stored_pieces(self, slot: int, sequence: int, part: int) -> list[tuple[int, bytes]]:
        """Return the (window end, piece) pairs that a slot has for one segment, in order."""
        return self._load_parts(COLD_STATE + MANIFEST_PART_KEY.pack(slot, sequence, part, 0)[:-2])

    def is_covered(self, window: Window) -> bool:
        """Return True if a sealed log window has entries and all of them have been uploaded."""
        newest = newest_sequences(self._store.index, window)
        return bool(newest) and all(self.cover(slot) >= at for slot, at in newest.items())

    def cover(self, slot: int) -> int:
        """Return the sequence up to which a slot has been uploaded, or -1."""
        name = COVER_STATE + _SLOT.pack(slot)
        value = self._store.state.get(name)
        return -1 if value is None else decode_counter(name, value)

    def covers(self) -> list[Place]:
        """Return (slot, last uploaded sequence) for every slot with uploads, in slot order."""
        return [
            (_SLOT.unpack_from(name, len(COVER_STATE))[0], decode_counter(name, value))
            for name, value in self._store.state.items(COVER_STATE)
        ]

    def open_build(self) -> str:
        """Return the space-separated names of the builds that some slots have yet to commit."""
        return (self._store.state.get(BUILD_KEY) or b"").decode()

    def cluster_id(self) -> str:
        """Return the hex cluster id under which replicas store their objects, or "" if unset."""
        return _id_of(CLUSTER_STATE, self._store.state.get(CLUSTER_STATE))

    def history(self) -> str:
        """Return the history id in hex, or "" if it is not yet assigned.

        This random id distinguishes this log's cloud objects from those of any other log.
        """
        return _id_of(HISTORY_STATE, self._store.state.get(HISTORY_STATE))

    def bucket_binding(self) -> str:
        """Return the bucket identity agreed by replicas that enabled the cloud tier later.

        The result is 64 hex digits: the cluster id (the object prefix), then the history id (which
        identifies the owning log). It is "" if there is no such agreement.
        """
        return (self._store.state.get(BINDING_STATE) or b"").hex()

    def pending_takeover(self) -> tuple[str, Held]:
        """Describe the log whose cloud segments this one has yet to take over.

        Return its hex history id and the last (epoch, sequence) of each slot when this log split
        from it. Both are empty if no takeover is pending.
        """
        value = self._store.state.get(TAKEOVER_STATE) or b""
        held = _HELD.iter_unpack(value[_ID_BYTES:])
        return value[:_ID_BYTES].hex(), {slot: (epoch, last) for slot, epoch, last in held}

    def _count_segment(self, manifest: SegmentManifest) -> None:
        """Record a segment's size, and widen its time range by that of one manifest piece."""
        key, oldest_ns, newest_ns = manifest.key, manifest.oldest_ns, manifest.newest_ns
        original = original_key(key)
        newest = self._revisions.get(original, original)
        if key < newest:
            return
        if key > newest:
            self._forget_segment(newest)
            self._revisions[original] = key
        known = self._times.get(key, (oldest_ns, newest_ns))
        self._sizes[key] = manifest.size
        self._times[key] = (min(known[0], oldest_ns), max(known[1], newest_ns))

    def _forget_segment(self, key: str) -> None:
        original = original_key(key)
        newest = self._revisions.pop(original, original)
        self._sizes.pop(newest, None)
        self._times.pop(newest, None)

    def _load_parts(self, prefix: bytes) -> list[tuple[int, bytes]]:
        """Read pieces in one transaction, because compaction replaces several at once."""
        pieces, start = [], prefix
        with self._store.state.view() as states:
            while found := states.seek_ge(start, prefix):
                pieces.append(_stored(found[0], bytes(found[1])))
                start = found[0] + b"\0"
        return pieces

    def _of_slot(self, slot: int) -> _Slot:
        with self._lock:
            kept = self._slots.get(slot)
            if kept is not None:
                self._slots.move_to_end(slot)
                return kept[0]
            # Load under the lock, so that a concurrent addition is not missed.
            pieces = [piece for _, piece in self._load_parts(COLD_STATE + _SLOT.pack(slot))]
            found = tuple((SegmentManifest(piece), piece) for piece in pieces)
            # Each piece is cached both encoded and parsed.
            self._cache_slot(slot, found, 2 * sum(map(len, pieces)))
            return found

    def _cache_slot(self, slot: int, found: _Slot, size: int) -> None:
        self._evict_slot(slot)
        self._slots[slot] = (found, size)
        self._loaded_bytes += size
        while self._loaded_bytes > CATALOGUE_BYTES and len(self._slots) > 1:
            self._evict_slot(next(iter(self._slots)))

    def _evict_slot(self, slot: int) -> None:
        if (kept := self._slots.pop(slot, None)) is not None:
            self._loaded_bytes -= kept[1]


class Claim(Struct, frozen=True):
    """The stored ids that tie a log to its objects in the cloud bucket.

    ``history`` is the random id that marks the log's objects, or empty if unassigned.
    ``cluster_id`` is the object prefix, or empty to use the directory's own id. ``takeover_from``
    is the history id from which a restored log has yet to take over its segments. ``is_waiting``
    marks a replica that has not yet agreed on a bucket with its peers.
    """

    history: str
    has_segments: bool
    cluster_id: str = ""
    takeover_from: str = ""
    is_waiting: bool = False


def claim_of(directory: Path) -> Claim:
    """Read the ids that tie a closed log to its cloud objects, without modifying the log."""
    names = [HISTORY_STATE, COLD_STATE, CLUSTER_STATE, TAKEOVER_STATE, REPLICA_STATE, OWNER_KEY]
    history, segment, cluster, pending_takeover, replica, owner = first_states(directory, names)
    history_id = _id_of(HISTORY_STATE, history and history[1])
    fork_id = decode_owner(owner and owner[1]).for_history(history_id).fork_id
    return Claim(
        history_id,
        has_segments=segment is not None,
        cluster_id=fork_id or _id_of(CLUSTER_STATE, cluster and cluster[1]),
        takeover_from=_id_of(TAKEOVER_STATE, pending_takeover and pending_takeover[1][:_ID_BYTES]),
        is_waiting=replica is not None and cluster is None,
    )


def require_usable(directory: Path, *, has_cloud: bool) -> None:
    """Raise StartError if a log has an unsupported format or needs a cloud tier that is off.

    This runs the checks of ``open_tier`` early, on a closed log, without modifying it.
    """
    path = directory / FOLDER_NAME
    try:
        number, segment = first_states(directory, [FORMAT_STATE, COLD_STATE])
        if number is not None:
            require_format(path, number[1])
    except LogDamaged:
        # A replica can recover from corruption, so leave that decision to `open_tier`.
        return
    if segment is not None and not has_cloud:
        raise cloud_is_off(path)


def cloud_is_off(path: Path) -> StartError:
    """Build the startup error for a log that has cloud segments while the cloud tier is off."""
    return StartError(
        f"the log in {path} has messages in the cloud tier, which is off: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys"
    )


def takeover_state(history: str, held: Held) -> dict[bytes, bytes]:
    """Encode the state record for taking over the bucket of the log with id ``history``.

    ``held`` is the last (epoch, sequence) of each slot when this log split from that one.
    """
    slots = b"".join(_HELD.pack(slot, epoch, last) for slot, (epoch, last) in held.items())
    return {TAKEOVER_STATE: bytes.fromhex(history) + slots}


def new_history() -> bytes:
    """Generate a history id: the random id that marks one log's objects in a bucket.

    A log gets one when it starts using a bucket or is restored from one.
    """
    return secrets.token_bytes(_ID_BYTES)


def unapplied_states(
    records: Iterable[Record],
    catalogue: Catalogue,
    ends: Callable[[Collection[Place]], Mapping[Place, int]],
) -> dict[bytes, bytes]:
    """Return the state records for manifest records that have not been applied.

    That happens after a crash, or when another node appended them. ``ends`` maps each (slot,
    sequence) to the end of the local window that contains it, or to 0.
    """
    states: dict[bytes, bytes] = {}
    missing: list[tuple[Place, Record]] = []
    for key, value in records:
        if key == OWNER_KEY:
            # The state can be ahead of the sealed windows.
            if decode_owner(value).serial > catalogue.owner().serial:
                states[key] = value
            continue
        if key == BUILD_KEY:
            # Records are in log order, so the newest one wins.
            states |= states_of_records([(key, value)], 0)
            continue
        if len(key) == MANIFEST_PART_KEY.size:
            slot, sequence, _, _ = MANIFEST_PART_KEY.unpack(key)
        else:
            slot, sequence = _SLOT.unpack(key)[0], decode_counter(b"cover", value)
        if catalogue.cover(slot) < sequence:
            missing.append(((slot, sequence), (key, value)))
        elif len(key) == MANIFEST_PART_KEY.size and _is_revision(value):
            states |= _replacement(catalogue, key, value)
    found = ends({place for place, _ in missing})
    for place, record in missing:
        states |= states_of_records([record], found[place])
    return states


def revision_states(states: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Select the pieces of compacted segments. Write them in one transaction."""
    return {
        name: value
        for name, value in states.items()
        if name.startswith(COLD_STATE) and _is_revision(_stored(name, value)[1])
    }


def _is_revision(piece: bytes) -> bool:
    key = SegmentManifest(piece).key
    return original_key(key) != key


def _replacement(catalogue: Catalogue, key: bytes, piece: bytes) -> dict[bytes, bytes]:
    """Return the state record for a revised piece, or {} if its segment is newer or deleted."""
    slot, sequence, part, number = MANIFEST_PART_KEY.unpack(key)
    stored = catalogue.stored_pieces(slot, sequence, part)
    known, new = [SegmentManifest(one).key for _, one in stored], SegmentManifest(piece).key
    if not known or max(known) > new or known[number : number + 1] == [new]:
        return {}
    return states_of_records([(key, piece)], stored[0][0])


def window_ends(
    places: Collection[Place],
    cut: Callable[[int], int],
    windows: Iterable[tuple[int, Mapping[int, int]]],
) -> dict[Place, int]:
    """Map each (slot, sequence) to the end of the log window that holds it, or 0 if none does.

    ``cut`` returns a slot's last deleted sequence. ``windows`` yields each window's end and last
    sequences by slot, oldest first, and is consumed only as far as needed.
    """
    ends = dict.fromkeys(places, 0)
    left = {(slot, sequence) for slot, sequence in places if cut(slot) < sequence}
    if left:
        for end_lsn, newest in windows:
            here = {(slot, sequence) for slot, sequence in left if newest.get(slot, -1) >= sequence}
            ends |= dict.fromkeys(here, end_lsn)
            left -= here
            if not left:
                break
    return ends


def _id_of(name: bytes, value: bytes | None) -> str:
    if value is None:
        return ""
    if len(value) != _ID_BYTES:
        raise LogDamaged(f"state {name.decode()} of the log has {len(value)} bytes, not 16")
    return value.hex()


def _stored(name: bytes, value: bytes) -> tuple[int, bytes]:
    if len(name) != len(COLD_STATE) + MANIFEST_PART_KEY.size or len(value) < _LSN.size:
        raise LogDamaged(f"state {name!r} of the log is not a valid manifest record")
    return _LSN.unpack_from(value)[0], value[_LSN.size :]
