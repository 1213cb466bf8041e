"""The disk of a simulated node: what is synced survives a crash, what is being written does or does not.

In: commits of a log and its windows, crashes. Out: what the next start finds, the envelopes by slot and slot sequence among it, cut where
the log says so. Invariant: a commit is there as a whole or not at all, as a record of the journal is (disk.md); so is a window.
"""

import struct
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sprawl._native import Engine, Lifespans, Page, build_window, decode_batches, seal_window
from sprawl.log.checkpoint import subscription_records
from sprawl.log.reads import Want
from tests.models.envelope import HEAD, REST

if TYPE_CHECKING:
    from tests.sim.cloud import Shelf

_ENVELOPE: Final = struct.Struct(HEAD.format + REST.format.removeprefix("<"))
_CUT: Final = 5
_BATCH: Final = 1
_PARTITIONS, _SLOTS, _SNAPSHOT, _LIFETIMES, _KEYS, _PRODUCERS = 1, 2, 4, 5, 6, 7


class Window(NamedTuple):
    """A sealed range of the log with the values of its index, by section."""

    first_lsn: int
    end_lsn: int
    sections: dict[int, list[bytes]]


class Disk:
    """What outlives the process of a node."""

    def __init__(self, slots_count: int) -> None:
        self.log = bytearray()
        self.windows: list[Window] = []
        self.unclean: dict[int, int] = {}
        """Where the log ended when a process did not end in order, before other nodes held it; and how often."""
        self.newest_ns = 0
        self.lapses: list[tuple[int, int]] = []
        """The newest node time that is noted, and spans of it in which nothing ran."""
        self.boot_count = 0
        self.is_replica = False
        """Whether it is noted that other nodes hold this log, too."""
        self.slots: list[list[bytes]] = [[] for _ in range(slots_count)]
        """The envelopes that a start finds of each slot, by sequence."""
        self._lsns: dict[tuple[int, int], int] = {}
        """Where the last envelope of a slot and sequence lies: one that was appended once more has a void twin."""
        self.places: dict[tuple[int, int, int], tuple[int, int]] = {}
        """Slot and sequence by topic id, partition and offset; what was cut away may be named as well."""
        self.shelf: Shelf | None = None
        """What the cloud tier has of it, in a life with one."""

    @property
    def sealed_lsn(self) -> int:
        return self.windows[-1].end_lsn if self.windows else 0

    def write(self, data: bytes) -> list[tuple[int, int]]:
        """A commit is synced; gives what it cut: a slot, and the first sequence that is void."""
        first_lsn = len(self.log)
        self.log += data
        cuts, at = [], 0
        while at < len(data):
            head = _ENVELOPE.unpack_from(data, at)
            length, _, kind, slot, _, _, partition, _, sequence, topic_id, _, _, count, _ = head
            held = self.slots[slot]
            if kind == _CUT:
                del held[sequence:]
                cuts.append((slot, sequence))
            else:
                assert sequence == len(held), (
                    f"sequence {sequence} of slot {slot} follows {len(held)}"
                )
                held.append(data[at : at + length])
                self._lsns[slot, sequence] = first_lsn + at
                if kind == _BATCH:
                    batch = at + _ENVELOPE.size
                    offset = int.from_bytes(data[batch : batch + 8])
                    for each in range(offset, offset + count):
                        self.places[topic_id, partition, each] = slot, sequence
            at += length
        return cuts

    def seal(self, engine: Engine, bytes_min: int) -> None:
        """Puts what may be in a window into one."""
        if (found := engine.window(bytes_min)) is not None:
            first_lsn, parts, end_lsn, keyed = found
            self._keep(first_lsn, end_lsn, *seal_window(first_lsn, parts, keyed))
            engine.window_sealed(end_lsn)

    def _keep(self, first_lsn: int, end_lsn: int, header: Any, pairs: Any) -> None:
        self.windows.append(_window(first_lsn, end_lsn, pairs))
        if self.shelf is not None:
            self.shelf.seal(header, pairs, bytes(self.log[first_lsn:end_lsn]))

    def begin(self) -> int:
        """Where the log goes on at a start: that of a replica behind its windows, another one at its end."""
        if not self.is_replica and self.log:
            end_lsn, first_lsn = len(self.log), self.sealed_lsn
            if first_lsn < end_lsn:
                block = build_window(first_lsn, [bytes(self.log[first_lsn:])], True)
                self._keep(first_lsn, end_lsn, *block)
            self.unclean[end_lsn] = self.unclean.get(end_lsn, 0) + 1
        return self.sealed_lsn

    def restore(self, engine: Engine, now_ns: int) -> None:
        """Tells an engine that starts what the windows hold, and how much time has passed."""
        if 0 < self.newest_ns < now_ns:
            self.lapses.append((self.newest_ns, now_ns))
        for lapse in self.lapses:
            engine.add_lapse(*lapse)
        for window in self.windows:
            for value in window.sections.get(_SNAPSHOT, ()):
                engine.restore_topics(value)
        for window in self.windows:
            lifespans = Lifespans(window.sections.get(_LIFETIMES, []))
            for value in window.sections.get(_PARTITIONS, ()):
                engine.restore_batches(window.first_lsn, value, lifespans)
            for value in window.sections.get(_SLOTS, ()):
                engine.restore_sequences(value)
        assert engine.finish_restore(list(self.unclean.items()), []) is None
        for window in self.windows:
            for value in window.sections.get(_KEYS, ()):
                engine.restore_keys(value, now_ns)
            for value in window.sections.get(_PRODUCERS, ()):
                engine.restore_producers(window.first_lsn, value)

    def read(self, slot: int, first: int, end: int, bytes_max: int) -> tuple[bytes, int]:
        """Envelopes of a slot, one at least, and the sequence behind them."""
        found = b""
        for sequence in range(first, end):
            envelope = self.slots[slot][sequence]
            if found and len(found) + len(envelope) > bytes_max:
                return found, sequence
            found += envelope
        return found, end

    def page(self, want: Want, batches_max: int) -> Page:
        """Batches of a partition that memory has let go of."""
        topic_id, partition, first, _, end, _ = want
        found: list[bytes] = []
        for envelope in chain.from_iterable(self.slots):
            _, _, kind, _, _, _, part, _, _, topic, _, _, count, _ = _ENVELOPE.unpack_from(envelope)
            if (kind, topic, part) == (_BATCH, topic_id, partition):
                offset = int.from_bytes(envelope[_ENVELOPE.size : _ENVELOPE.size + 8])
                if first < offset + count and offset < end:
                    if len(found) == batches_max:
                        return Page(want, offset, found, [])
                    found.append(envelope)
        return Page(want, end, found, [])

    def subscriptions(self) -> dict[bytes, bytes]:
        """What ``$sys.subscriptions`` holds, as far as windows have it."""
        values = (value for window in self.windows for value in window.sections.get(_SNAPSHOT, ()))
        records = subscription_records(values)
        return {key: record for key, record in records.items() if record is not None}

    def offsets(self, first_lsn: int, end_lsn: int) -> set[tuple[int, int, int]]:
        """Topic id, partition and offset of all messages in a range of the log that are not void."""
        found, at = set(), first_lsn
        while at < end_lsn:
            head = _ENVELOPE.unpack_from(self.log, at)
            length, _, kind, slot, _, _, partition, _, sequence, topic_id, _, _, count, _ = head
            if (
                kind == _BATCH
                and sequence < len(self.slots[slot])
                and self._lsns[slot, sequence] == at
            ):
                batch = at + _ENVELOPE.size
                offset = int.from_bytes(self.log[batch : batch + 8])
                found |= {(topic_id, partition, each) for each in range(offset, offset + count)}
            at += length
        return found

    def messages(self) -> dict[int, dict[str, int]]:
        """Offsets by value of each topic id, partitions aside."""
        found: dict[int, dict[str, int]] = {}
        for envelope in chain.from_iterable(self.slots):
            _, _, kind, _, _, _, _, _, _, topic_id, *_ = _ENVELOPE.unpack_from(envelope)
            if kind == _BATCH:
                known = found.setdefault(topic_id, {})
                for offset, _, _, value, *_ in decode_batches(envelope[_ENVELOPE.size :]):
                    assert value is not None
                    assert value.decode() not in known, f"{value.decode()} is stored twice"
                    known[value.decode()] = offset
        return found

    def has(self, slot: int, sequence: int, envelope: bytes | bytearray) -> bool:
        """Whether a start would find this envelope there."""
        held = self.slots[slot]
        return sequence < len(held) and held[sequence] == envelope


def _window(first_lsn: int, end_lsn: int, pairs: Any) -> Window:
    sections: dict[int, list[bytes]] = {}
    for key, value in pairs:
        sections.setdefault(key[8], []).append(bytes(value))
    return Window(first_lsn, end_lsn, sections)


def epoch_of(envelope: bytes) -> int:
    """That of its slot when it was appended."""
    epoch: int = _ENVELOPE.unpack_from(envelope)[5]
    return epoch


def offsets_of(envelope: bytes | bytearray, value: bytes) -> list[int]:
    """Where the messages with this value lie that an envelope has."""
    records = decode_batches(bytes(envelope[_ENVELOPE.size :]))
    return [offset for offset, _, _, found, *_ in records if found == value]


def values_of(envelope: bytes) -> list[bytes]:
    """Those of the messages that an envelope has; none for records of the log's own."""
    if _ENVELOPE.unpack_from(envelope)[2] != _BATCH:
        return []
    return [value or b"" for _, _, _, value, *_ in decode_batches(envelope[_ENVELOPE.size :])]
