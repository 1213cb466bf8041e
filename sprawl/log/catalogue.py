"""Which segment holds which offsets: the manifests of the slots, as a node keeps them.

In: records of ``$sys.manifest``. Out: the range of a segment in which an offset or a time lies.
Invariants: what is here is durable in the log; a slot is read into memory when somebody asks for it,
and at most ``CATALOGUE_BYTES`` are kept; ranges of a partition ascend. Its methods may block: they
belong on a pool's threads. Source: docs/design/cloud.md.

| state | key | value |
|---|---|---|
| ``cold:`` | slot u16, last slot sequence u64, part u16, piece u16 | end of its window u64le, piece |
| ``cover:`` | slot u16 | slot sequence up to which everything is in the cloud |
| ``history`` | | 16 bytes: which log the objects in the bucket are of |
| ``cluster`` | | 16 bytes: the cluster id below which they lie; put before other nodes hold the log, or once all that do are pledged |
| ``pledge`` | | 32 bytes: cluster id and history on which replicas have agreed that began without a cloud tier |
| ``owner`` | | ``OwnerRecord`` as JSON |
| ``build`` | | the name of the build that a leader of several nodes is recording; empty: none |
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
from sprawl.limits import CATALOGUE_BYTES, MANIFEST_PIECE_BYTES
from sprawl.log.owner_record import OWNER_KEY, OwnerRecord, decode_owner
from sprawl.log.retention import ColdSpan
from sprawl.log.store import (
    FOLDER_NAME,
    FORMAT_STATE,
    REPLICA_STATE,
    LogStore,
    counter,
    counter_of,
    first_states,
    require_format,
)
from sprawl.log.windows import Window, newest_sequences

COLD_STATE: Final = b"cold:"
COVER_STATE: Final = b"cover:"
HISTORY_STATE: Final = b"history"
CLUSTER_STATE: Final = b"cluster"
PLEDGE_STATE: Final = b"pledge"

HEIR_STATE: Final = b"heir"
"""Of a log until the bucket is its own: the history of the log that had it before, and ``Held``."""

BUILD_KEY: Final = b"build"
"""Key of the record that names the build in recording, and of its state."""

PIECE_KEY: Final = struct.Struct(">HQHH")
"""Slot, last slot sequence of the cover, part of the build, piece: key of a manifest's record."""

_SLOT: Final = struct.Struct(">H")
_LSN: Final = struct.Struct("<Q")
_HELD: Final = struct.Struct("<HIQ")
_ID_BYTES: Final = 16

Held = Mapping[int, tuple[int, int]]
"""By slot, epoch and sequence of the newest envelope that a log had when it went on without the other nodes that held it."""

Cover = tuple[int, int, int, int]
"""Slot, highest epoch, first and last slot sequence."""

_Slot = tuple[tuple[SegmentManifest, bytes], ...]
"""The manifests of a slot, each with its bytes."""

Record = tuple[bytes, bytes]
"""Key and value of a record of ``$sys.manifest``."""

Place = tuple[int, int]
"""Slot and slot sequence."""


class ColdRange(Struct, frozen=True):
    """The records of one partition in one segment: offsets ``[first, last]``; times in ns."""

    key: str
    piece: bytes
    """The part of the segment's manifest that names them."""
    first: int
    last: int
    records: int
    log_bytes: int
    oldest_ns: int
    newest_ns: int
    expiry_ns: int = 0
    """When the last of them is over; 0: never."""


def slot_records(
    covers: Iterable[Cover], manifests: Iterable[SegmentManifest]
) -> list[tuple[int, list[Record]]]:
    """The records of ``$sys.manifest`` that a build becomes, by slot; each slot's cover is its last."""
    last = {slot: sequence for slot, _, _, sequence in covers}
    records: dict[int, list[Record]] = {slot: [] for slot in sorted(last)}
    for manifest in manifests:
        for slot, pieces in manifest.slots(MANIFEST_PIECE_BYTES):
            records[slot] += [
                (PIECE_KEY.pack(slot, last[slot], manifest.part[0], number), piece)
                for number, piece in enumerate(pieces)
            ]
    for slot, of_slot in records.items():
        of_slot.append((_SLOT.pack(slot), counter(last[slot])))
    return list(records.items())


def manifest_records(value: bytes) -> list[Record]:
    """The records of ``$sys.manifest`` in a snapshot value, which holds those of topics, too."""
    return [
        (key, state)
        for key, state in snapshot_entries(value)
        if state is not None
        and (key in (BUILD_KEY, OWNER_KEY) or len(key) in (_SLOT.size, PIECE_KEY.size))
    ]


def removed_pieces(value: bytes) -> list[bytes]:
    """The states whose pieces are taken back in a snapshot value."""
    return [
        COLD_STATE + key
        for key, state in snapshot_entries(value)
        if state is None and len(key) == PIECE_KEY.size
    ]


def states_of_records(records: Iterable[Record], end_lsn: int) -> dict[bytes, bytes]:
    """The states that follow from records; ``end_lsn`` is the end of the window that they cover."""
    states: dict[bytes, bytes] = {}
    for key, value in records:
        if len(key) == PIECE_KEY.size:
            states[COLD_STATE + key] = _LSN.pack(end_lsn) + value
        elif len(key) == _SLOT.size:
            states[COVER_STATE + key] = value
        else:
            states[key] = value
    return states


class Learned(Struct, frozen=True):
    """What a window says of the cloud that its log did not know: states, and pieces that are gone by theirs."""

    states: Mapping[bytes, bytes]
    removed: Mapping[bytes, SegmentManifest]


class Catalogue:
    """The manifests of one log; made at the start, after the log was opened."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._lock = threading.Lock()
        self._slots: OrderedDict[int, tuple[_Slot, int]] = OrderedDict()
        self._loaded_bytes = 0
        self._sizes: dict[str, int] = {}
        self._times: dict[str, tuple[int, int]] = {}
        self.changes = 0
        """Rises with whatever is learned of the cloud."""

    @property
    def segments_count(self) -> int:
        """Segments that a manifest names."""
        return len(self._sizes)

    @property
    def stored_bytes(self) -> int:
        """Bytes of their files."""
        return sum(self._sizes.values())

    @property
    def times(self) -> tuple[int, int]:
        """Oldest and newest append time in them, 0 without one."""
        times = tuple(self._times.values())
        return min((t for t, _ in times), default=0), max((t for _, t in times), default=0)

    def segment_keys(self) -> list[str]:
        """Return the keys of all committed segments."""
        with self._lock:
            return list(self._sizes)

    def owner(self) -> OwnerRecord:
        """Return the stored bucket owner record."""
        return decode_owner(self._store.state_get(OWNER_KEY))

    def load(self) -> Iterator[tuple[int, bytes]]:
        """Every piece with the end of its window; in the order of each slot. Once, at a start."""
        for name, value in self._store.state_iter(COLD_STATE):
            end_lsn, piece = _stored(name, value)
            self._note(SegmentManifest(piece))
            yield end_lsn, piece

    def count(self, states: Mapping[bytes, bytes]) -> None:
        """Counts the segments of states that are put without ``add``."""
        for name, value in states.items():
            if name.startswith(COLD_STATE):
                self._note(SegmentManifest(_stored(name, value)[1]))

    def add(self, slot: int, records: Iterable[Record]) -> None:
        """Takes the durable records of one slot in; their states are put. Twice is as once."""
        with self._lock:
            for key, piece in records:
                if len(key) == PIECE_KEY.size:
                    self._note(SegmentManifest(piece))
            # Read anew by whoever asks next.
            self._forget(slot)
            self.changes += 1

    def learn(self, learned: Learned) -> None:
        """Takes in what another node recorded; the states are put."""
        manifests = {
            name: SegmentManifest(_stored(name, value)[1])
            for name, value in learned.states.items()
            if name.startswith(COLD_STATE)
        }
        with self._lock:
            for name in (*manifests, *learned.removed):
                self._forget(_SLOT.unpack_from(name, len(COLD_STATE))[0])
            for manifest in manifests.values():
                self._note(manifest)
            for manifest in learned.removed.values():
                self._sizes.pop(manifest.key, None)
                self._times.pop(manifest.key, None)
            self.changes += 1

    def moved(
        self, slot: int, ends: Mapping[tuple[int, int], int], after: int
    ) -> dict[tuple[int, int], tuple[int, int]]:
        """The first offset that pieces name of each partition, and the last, as the log has them now.

        Only pieces of covers that end behind the slot sequence ``after`` are looked at, and none behind
        the one that has all ``ends``.
        """
        prefix, left = COLD_STATE + _SLOT.pack(slot), dict(ends)
        moved: dict[tuple[int, int], tuple[int, int]] = {}
        with self._store.state_view() as states:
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

    def read_anew(self, slot: int) -> None:
        """Has the next look at a slot find all pieces that were put by now."""
        with self._lock:
            self._forget(slot)

    def removed(self, names: Iterable[bytes]) -> dict[bytes, SegmentManifest]:
        """What these states name, as far as they are still there."""
        found = ((name, self._store.state_get(name)) for name in names)
        return {
            name: SegmentManifest(_stored(name, value)[1])
            for name, value in found
            if value is not None
        }

    def remove(self, names: Iterable[bytes], keys: Iterable[str]) -> None:
        """Forgets states that are gone, and the segments that no other names."""
        with self._lock:
            for name in names:
                self._forget(_SLOT.unpack_from(name, len(COLD_STATE))[0])
            for key in keys:
                self._sizes.pop(key, None)
                self._times.pop(key, None)

    def find(
        self, slot: int, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> ColdRange | None:
        """The first range that reaches to ``offset``, or (not 0) to an append time."""
        for found in self.ranges(slot, topic_id, partition):
            if found.last >= offset and (since_ns == 0 or found.newest_ns >= since_ns):
                return found
        return None

    def ranges(self, slot: int, topic_id: int, partition: int) -> Iterator[ColdRange]:
        """All ranges of a partition, ascending."""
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
        """The newest offset of a partition that a manifest names; -1 when none does."""
        for manifest, _ in reversed(self._of_slot(slot)):
            if (found := manifest.partition(topic_id, partition)) is not None:
                return found[4]
        return -1

    def spans(self, slot: int, topic_id: int, partition: int, low: int) -> Iterator[ColdSpan]:
        """What a partition has from an offset on, by when it is over, ascending."""
        for manifest, _ in self._of_slot(slot):
            found = manifest.partition(topic_id, partition)
            if found is not None and found[4] >= low:
                yield from (span for span in manifest.spans(topic_id, partition) if span[4] >= low)

    def pieces(self) -> Iterator[tuple[bytes, SegmentManifest]]:
        """Every piece with the name of its state."""
        for name, value in self._store.state_iter(COLD_STATE):
            yield name, SegmentManifest(_stored(name, value)[1])

    def is_covered(self, window: Window) -> bool:
        """Whether everything in a window that is still local is in the cloud."""
        newest = newest_sequences(self._store, window)
        return bool(newest) and all(self.cover(slot) >= at for slot, at in newest.items())

    def cover(self, slot: int) -> int:
        """The slot sequence up to which everything is in the cloud; -1 when nothing is."""
        name = COVER_STATE + _SLOT.pack(slot)
        value = self._store.state_get(name)
        return -1 if value is None else counter_of(name, value)

    def covers(self) -> list[Place]:
        """The same of all slots of which anything is, ascending."""
        return [
            (_SLOT.unpack_from(name, len(COVER_STATE))[0], counter_of(name, value))
            for name, value in self._store.state_iter(COVER_STATE)
        ]

    def open_build(self) -> str:
        """The build that whoever led before had begun to record, and perhaps not ended; empty: none."""
        return (self._store.state_get(BUILD_KEY) or b"").decode()

    def cluster_id(self) -> str:
        """Below which cluster id the objects lie: 32 hex digits, empty while no other node needs to know."""
        return _id_of(CLUSTER_STATE, self._store.state_get(CLUSTER_STATE))

    def history(self) -> str:
        """What the objects of this log carry: 32 hex digits, empty before a first start made them."""
        return _id_of(HISTORY_STATE, self._store.state_get(HISTORY_STATE))

    def pledge(self) -> str:
        """The claim to which a log is pledged that others held before it had a cloud tier: 64 hex digits; else empty."""
        return (self._store.state_get(PLEDGE_STATE) or b"").hex()

    def heir(self) -> tuple[str, Held]:
        """Of a log that has not taken its bucket over yet: the history there, and what of that log lay here; else empty."""
        value = self._store.state_get(HEIR_STATE) or b""
        held = _HELD.iter_unpack(value[_ID_BYTES:])
        return value[:_ID_BYTES].hex(), {slot: (epoch, last) for slot, epoch, last in held}

    def _note(self, manifest: SegmentManifest) -> None:
        """Counts a segment by a piece of its manifest; the times of each are those of its partitions."""
        key, oldest_ns, newest_ns = manifest.key, manifest.oldest_ns, manifest.newest_ns
        known = self._times.get(key, (oldest_ns, newest_ns))
        self._sizes[key] = manifest.size
        self._times[key] = (min(known[0], oldest_ns), max(known[1], newest_ns))

    def _of_slot(self, slot: int) -> _Slot:
        with self._lock:
            kept = self._slots.get(slot)
            if kept is not None:
                self._slots.move_to_end(slot)
                return kept[0]
            # Under the lock, so that a piece that is added meanwhile is not missed.
            pieces = [
                _stored(name, value)[1]
                for name, value in self._store.state_iter(COLD_STATE + _SLOT.pack(slot))
            ]
            found = tuple((SegmentManifest(piece), piece) for piece in pieces)
            # Each is held twice: as it is, and parsed.
            self._keep(slot, found, 2 * sum(map(len, pieces)))
            return found

    def _keep(self, slot: int, found: _Slot, size: int) -> None:
        self._forget(slot)
        self._slots[slot] = (found, size)
        self._loaded_bytes += size
        while self._loaded_bytes > CATALOGUE_BYTES and len(self._slots) > 1:
            self._forget(next(iter(self._slots)))

    def _forget(self, slot: int) -> None:
        if (kept := self._slots.pop(slot, None)) is not None:
            self._loaded_bytes -= kept[1]


class Claim(Struct, frozen=True):
    """What a log says of its bucket: its ``history`` (empty: none yet), and whether segments are there.

    They lie below ``cluster_id``, where that is not the directory's own (empty). ``heir_of`` is the history of the log
    that a restored one has them from, until they are its own. One that ``is_waiting`` is a replica that has not begun with a bucket.
    """

    history: str
    has_segments: bool
    cluster_id: str = ""
    heir_of: str = ""
    is_waiting: bool = False


def claim_of(directory: Path) -> Claim:
    """The claim of a log that no process has open; none of its files changes."""
    names = [HISTORY_STATE, COLD_STATE, CLUSTER_STATE, HEIR_STATE, REPLICA_STATE, OWNER_KEY]
    history, segment, cluster, heir, replica, owner = first_states(directory, names)
    history_id = _id_of(HISTORY_STATE, history and history[1])
    fork_id = decode_owner(owner and owner[1]).for_history(history_id).fork_id
    return Claim(
        history_id,
        has_segments=segment is not None,
        cluster_id=fork_id or _id_of(CLUSTER_STATE, cluster and cluster[1]),
        heir_of=_id_of(HEIR_STATE, heir and heir[1][:_ID_BYTES]),
        is_waiting=replica is not None and cluster is None,
    )


def require_usable(directory: Path, *, has_cloud: bool) -> None:
    """Refuses what ``open_tier`` would of another version's log, and of one that needs the cloud tier.

    For a log that no process has open; none of its files changes. Raises StartError.
    """
    path = directory / FOLDER_NAME
    try:
        number, segment = first_states(directory, [FORMAT_STATE, COLD_STATE])
        if number is not None:
            require_format(path, number[1])
    except LogDamaged:
        # Others may have the log: what becomes of it is decided when it is opened.
        return
    if segment is not None and not has_cloud:
        raise cloud_is_off(path)


def cloud_is_off(path: Path) -> StartError:
    """What a start is told whose log has segments, and no cloud tier to read them from."""
    return StartError(
        f"the log in {path} has messages in the cloud tier, which is off: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys"
    )


def heir_state(history: str, held: Held) -> dict[bytes, bytes]:
    """The state of a log that is to take over the bucket of another one, whose history this is."""
    slots = b"".join(_HELD.pack(slot, epoch, last) for slot, (epoch, last) in held.items())
    return {HEIR_STATE: bytes.fromhex(history) + slots}


def new_history() -> bytes:
    """A history for a log that goes to the cloud for the first time, or was restored from there."""
    return secrets.token_bytes(_ID_BYTES)


def lost_states(
    records: Iterable[Record],
    catalogue: Catalogue,
    ends: Callable[[Collection[Place]], Mapping[Place, int]],
) -> dict[bytes, bytes]:
    """States that were not put, of records that are in the log: a crash came before, or another node appended them.

    ``ends`` tells where the local windows end that have slot sequences; 0 where there is none.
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
            # Of several the newest comes last.
            states |= states_of_records([(key, value)], 0)
            continue
        if len(key) == PIECE_KEY.size:
            slot, sequence, _, _ = PIECE_KEY.unpack(key)
        else:
            slot, sequence = _SLOT.unpack(key)[0], counter_of(b"cover", value)
        if catalogue.cover(slot) < sequence:
            missing.append(((slot, sequence), (key, value)))
    found = ends({place for place, _ in missing})
    for place, record in missing:
        states |= states_of_records([record], found[place])
    return states


def window_ends(
    places: Collection[Place],
    cut: Callable[[int], int],
    windows: Iterable[tuple[int, Mapping[int, int]]],
) -> dict[Place, int]:
    """The end of the window that has each place; 0 for what was cut away.

    ``cut`` tells up to which sequence a slot was; ``windows`` are ends and newest sequences by slot,
    oldest first, of which only as many are taken as it needs.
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
    if len(name) != len(COLD_STATE) + PIECE_KEY.size or len(value) < _LSN.size:
        raise LogDamaged(f"state {name!r} of the log is no piece of a manifest")
    return _LSN.unpack_from(value)[0], value[_LSN.size :]
