"""A simulated disk. Synced data survives a crash, and a write in progress may or may not.

Commits and log segments are atomic, as on a real node. Entries are also indexed by slot and
sequence, with truncations applied, so that the oracle can compare nodes.
"""

import struct
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from sprawl._native import (
    Engine,
    Replicas,
    TtlIndex,
    build_window,
    decode_batches,
    index_without_slots,
    seal_window,
    state_entries,
    state_pack,
)
from sprawl.common.model import slot_bits, slots_of
from sprawl.log.checkpoint.records import subscription_records
from tests.models.envelope import FLAG_CONTROL, HEAD, REST, flags_of

_ENVELOPE: Final = struct.Struct(HEAD.format + REST.format.removeprefix("<"))
_CUT: Final = 5
_LOCAL: Final = (6, 7)
_BATCH: Final = 1
_PARTITIONS, _SLOTS, _SNAPSHOT, _EXPIRIES, _KEYS, _PRODUCERS = 1, 2, 4, 5, 6, 7


class Window(NamedTuple):
    """A sealed log segment and its index values, by section."""

    first_lsn: int
    end_lsn: int
    sections: dict[int, list[bytes]]
    pairs: Any


class Disk:
    """The state of a node that survives a crash."""

    def __init__(self, slots_count: int) -> None:
        self.log = bytearray()
        self.windows: list[Window] = []
        self.unclean: dict[int, int] = {}
        """The number of unclean shutdowns at each log end, from before replication started."""
        self.newest_ns = 0
        self.downtime: list[tuple[int, int]] = []
        """The intervals of node time during which the node was down."""
        self.boot_count = 0
        self.is_replica = False
        """Whether the log is marked as replicated."""
        self.slots: list[list[bytes]] = [[] for _ in range(slots_count)]
        """Each slot's entries by sequence, as recovery would find them."""
        self.places: dict[tuple[int, int, int], tuple[int, int]] = {}
        """(slot, sequence) by topic id, partition and offset. May include truncated entries."""
        self.install_state = b""
        self.snapshot_ends: dict[int, Any] = {}
        self.is_lost = False
        self.former: dict[int, list[bytes]] = {}
        """Entries that were dropped for a snapshot. Their acks may have counted."""
        self._installed_counts: dict[int, int] = {}
        self._topics: dict[bytes, bytes] = {}

    @property
    def sealed_lsn(self) -> int:
        return self.windows[-1].end_lsn if self.windows else 0

    def write(self, data: bytes) -> list[tuple[int, int]]:
        """Store a synced commit, and return its truncations as (slot, first removed sequence)."""
        self.log += data
        cuts, at = [], 0
        while at < len(data):
            head = _ENVELOPE.unpack_from(data, at)
            length, _, kind, slot, _, _, partition, _, sequence, topic_id, _, _, count, _ = head
            held = self.slots[slot]
            if kind == _CUT:
                del held[sequence:]
                cuts.append((slot, sequence))
            elif kind not in _LOCAL:
                if sequence >= self._installed_counts.get(slot, 0):
                    assert sequence == len(held), (
                        f"sequence {sequence} of slot {slot} follows {len(held)}"
                    )
                    held.append(data[at : at + length])
                if kind == _BATCH:
                    batch = at + _ENVELOPE.size
                    offset = int.from_bytes(data[batch : batch + 8])
                    for each in range(offset, offset + count):
                        self.places[topic_id, partition, each] = slot, sequence
            at += length
        return cuts

    def remember(self, slots: Sequence[int]) -> None:
        """Keep the entries of slots that are about to be dropped, for the oracle."""
        for slot in slots:
            self.former.setdefault(slot, []).extend(self.slots[slot])

    def drop(self, slots: Sequence[int], topics: list[tuple[bytes, bytes]]) -> None:
        """Remove sealed slots, and checkpoint their topics."""
        self._topics.update(topics)
        for slot in slots:
            self.slots[slot] = []
            self.snapshot_ends.pop(slot, None)
            self._installed_counts.pop(slot, None)
        prefixes = tuple(b"/" + slot.to_bytes(2) for slot in slots)
        for at, window in enumerate(self.windows):
            kept = [
                (key, state)
                for value in window.sections.get(_SNAPSHOT, ())
                for key, state in state_entries(value)
                if not key.startswith(prefixes) or Replicas.is_metadata_key(key)
            ]
            if filtered := index_without_slots(window.pairs, slot_bits(slots_of(slots))):
                self.windows[at] = _window(window.first_lsn, window.end_lsn, filtered[1])
            self.windows[at].sections[_SNAPSHOT] = list(map(bytes, state_pack(kept)))

    def install(self, slot: int, entries: list[bytes]) -> None:
        """Record the entries that a snapshot stands for, before its batches are written."""
        if len(entries) > len(self.slots[slot]):
            self.slots[slot], self._installed_counts[slot] = entries, len(entries)

    def seal(self, engine: Engine, bytes_min: int) -> None:
        """Seal a log segment if at least ``bytes_min`` bytes are ready."""
        if (found := engine.storage.window(bytes_min)) is not None:
            first_lsn, parts, end_lsn, keyed = found
            _, pairs = seal_window(first_lsn, parts, keyed)
            self.windows.append(_window(first_lsn, end_lsn, pairs))
            for value in self.windows[-1].sections.get(_KEYS, ()):
                engine.dedup.index_keys(first_lsn, value, engine.clock.newest_ns())
            engine.storage.window_sealed(end_lsn)

    def begin(self) -> int:
        """Return where replay starts: after a replica's segments, or at an unreplicated log's end."""
        if not self.is_replica and self.log:
            end_lsn, first_lsn = len(self.log), self.sealed_lsn
            if first_lsn < end_lsn:
                _, pairs = build_window(first_lsn, [bytes(self.log[first_lsn:])], True)
                self.windows.append(_window(first_lsn, end_lsn, pairs))
            self.unclean[end_lsn] = self.unclean.get(end_lsn, 0) + 1
        return self.sealed_lsn

    def restore(self, engine: Engine, now_ns: int) -> None:
        """Load the segment indexes and downtime intervals into a starting engine."""
        if 0 < self.newest_ns < now_ns:
            self.downtime.append((self.newest_ns, now_ns))
        for interval in self.downtime:
            engine.clock.add_downtime(*interval)
        for topic in self._topics.items():
            engine.recovery.restore_topic(*topic)
        for end in self.snapshot_ends.values():
            engine.snapshots.install_end(end)
        for window in self.windows:
            for value in window.sections.get(_SNAPSHOT, ()):
                engine.recovery.restore_topics(value)
        for key, record in self._checkpoint().items():
            engine.recovery.restore_metadata(key, record)
        for window in self.windows:
            ttl_index = TtlIndex(window.sections.get(_EXPIRIES, []))
            for value in window.sections.get(_PARTITIONS, ()):
                engine.recovery.restore_batches(window.first_lsn, value, ttl_index)
            for value in window.sections.get(_SLOTS, ()):
                engine.recovery.restore_sequences(value)
        assert engine.recovery.finish_restore(list(self.unclean.items()), []) is None
        for window in self.windows:
            for value in window.sections.get(_KEYS, ()):
                engine.dedup.index_keys(window.first_lsn, value, now_ns)
            for value in window.sections.get(_PRODUCERS, ()):
                engine.recovery.restore_producers(window.first_lsn, value)

    def look_up_keys(self, engine: Engine, now_ns: int) -> None:
        """Search the segments for the idempotency keys that publishes have requested."""
        if (search := engine.dedup.begin_key_search(now_ns)) is None:
            return
        sources = search.sources()
        for window in self.windows:
            for value in window.sections.get(_KEYS, ()) if window.first_lsn in sources else ():
                search.read(window.first_lsn, value)
        engine.dedup.finish_key_search(search, now_ns)

    def read(self, slot: int, first: int, end: int, bytes_max: int) -> tuple[bytes, int] | None:
        """Return at least one entry and the next sequence, or None if a snapshot is needed."""
        if first < self._installed_counts.get(slot, 0) or end > len(self.slots[slot]):
            return None
        found = b""
        for sequence in range(first, end):
            envelope = self.slots[slot][sequence]
            if found and len(found) + len(envelope) > bytes_max:
                return found, sequence
            found += envelope
        return found, end

    def subscriptions(self) -> dict[bytes, bytes]:
        """Return the ``$sys.subscriptions`` records in sealed segments."""
        return {key: record for key, record in self._checkpoint().items() if key[:1] != b"w"}

    def _checkpoint(self) -> dict[bytes, bytes]:
        values = (value for window in self.windows for value in window.sections.get(_SNAPSHOT, ()))
        records = subscription_records(values)
        return {key: record for key, record in records.items() if record is not None}

    def messages(self) -> dict[int, dict[str, int]]:
        """Return the offset of each payload by topic id, asserting that none is duplicated."""
        found: dict[int, dict[str, int]] = {}
        for envelope in chain.from_iterable(self.slots):
            _, _, kind, _, _, _, _, _, _, topic_id, *_ = _ENVELOPE.unpack_from(envelope)
            if kind == _BATCH and not flags_of(envelope) & FLAG_CONTROL:
                known = found.setdefault(topic_id, {})
                for offset, _, _, value, *_ in decode_batches(envelope[_ENVELOPE.size :]):
                    assert value is not None
                    assert value.decode() not in known, f"{value.decode()} is stored twice"
                    known[value.decode()] = offset
        return found

    def has(self, slot: int, sequence: int, envelope: bytes | bytearray) -> bool:
        """Return whether this entry is stored at this slot and sequence, or was until a drop."""
        held = self.slots[slot]
        return held[sequence : sequence + 1] == [envelope] or envelope in self.former.get(slot, ())


def _window(first_lsn: int, end_lsn: int, pairs: Any) -> Window:
    sections: dict[int, list[bytes]] = {}
    for key, value in pairs:
        sections.setdefault(key[8], []).append(bytes(value))
    return Window(first_lsn, end_lsn, sections, pairs)


def epoch_of(envelope: bytes) -> int:
    """Return the slot epoch in which an entry was appended."""
    epoch: int = _ENVELOPE.unpack_from(envelope)[5]
    return epoch


def topic_of(envelope: bytes) -> int | None:
    """Return the topic id of a batch, or None for an internal record."""
    head = _ENVELOPE.unpack_from(envelope)
    return head[9] if head[2] == _BATCH else None


def offsets_of(envelope: bytes | bytearray, value: bytes) -> list[int]:
    """Return the offsets of an entry's messages that have this payload."""
    records = decode_batches(bytes(envelope[_ENVELOPE.size :]))
    return [offset for offset, _, _, found, *_ in records if found == value]


def values_of(envelope: bytes) -> list[bytes]:
    """Return the payloads in an entry, which is none for a control record."""
    if _ENVELOPE.unpack_from(envelope)[2] != _BATCH or flags_of(envelope) & FLAG_CONTROL:
        return []
    return [value or b"" for _, _, _, value, *_ in decode_batches(envelope[_ENVELOPE.size :])]
