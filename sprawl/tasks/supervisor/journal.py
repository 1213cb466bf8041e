"""A worker process's record of its leases and running tasks, in memory that its supervisor shares.

The process appends records without a system call. Periodically it writes a snapshot to the other
half of the memory, and continues there. One word in the header publishes each write, so the journal
is valid at whatever point the process is killed.
"""

import math
import mmap
import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

import msgspec

SNAPSHOT_INTERVAL_S: Final = 0.25
# Pages that are never written use no memory.
_HALF_BYTES: Final = 64 * 1024 * 1024
_HEADER_BYTES: Final = 64
JOURNAL_BYTES: Final = _HEADER_BYTES + 2 * _HALF_BYTES
# The header's words: the end of the records, the time of the snapshot and its earliest deadline.
_END, _SNAPSHOT_S, _DEADLINE_S = range(3)


class Pulling(msgspec.Struct, array_like=True, gc=False, tag=0):
    """A pull is pending. It carries acks for ``acked``."""

    subscription: str
    pull_id: str
    lease_s: float
    acked: list[str]


class Leased(msgspec.Struct, array_like=True, gc=False, tag=1):
    """The process holds these leases. Unless ``pull_id`` is empty, that pull has ended."""

    subscription: str
    pull_id: str
    ack_ids: list[str]


class Started(msgspec.Struct, array_like=True, gc=False, tag=2):
    """A task is running. ``number`` identifies this run, and ``started_s`` is monotonic."""

    number: int
    subscription: str
    message_id: str
    ack_id: str
    task: str | None
    attempt: int
    started_s: float
    timeout_s: float | None

    @property
    def deadline_s(self) -> float:
        """The end of its time limit."""
        return self.started_s + (self.timeout_s or math.inf)


Record = Pulling | Leased | Started | int
"""An integer is the number of a run that has ended."""

_ENCODER: Final = msgspec.json.Encoder()
_DECODER: Final = msgspec.json.Decoder(Record)


@dataclass
class Holdings:
    """The leases of a process at its last write. Some of the ack ids may already be settled."""

    ack_ids: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    pulls: dict[str, Pulling] = field(default_factory=dict)
    running: dict[int, Started] = field(default_factory=dict)

    def apply(self, record: Record) -> None:
        """Add the effect of one record."""
        match record:
            case Pulling():
                self.pulls[record.pull_id] = record
                self.ack_ids[record.subscription].update(record.acked)
            case Leased():
                self.pulls.pop(record.pull_id, None)
                self.ack_ids[record.subscription].update(record.ack_ids)
            case Started():
                self.running[record.number] = record
            case _:
                del self.running[record]


class Journal:
    """Maps the file ``descriptor``, which has ``JOURNAL_BYTES``. Only the worker process writes."""

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, JOURNAL_BYTES)
        self._offsets = memoryview(self._memory)[:_HEADER_BYTES].cast("Q")
        self._times = memoryview(self._memory)[:_HEADER_BYTES].cast("d")
        self._end = _HEADER_BYTES

    @property
    def snapshot_s(self) -> float:
        """When the process's event loop last wrote a snapshot, or 0."""
        return self._times[_SNAPSHOT_S]

    @property
    def deadline_s(self) -> float:
        """The earliest deadline of the tasks in that snapshot."""
        return self._times[_DEADLINE_S]

    def append(self, record: Record) -> None:
        """Add a record."""
        start, data = self._end, _ENCODER.encode(record) + b"\n"
        self._end = end = start + len(data)
        self._memory[start:end] = data
        self._offsets[_END] = end

    def write_snapshot(self, records: list[Record], deadline_s: float) -> None:
        """Replace all records."""
        is_in_first_half = _half_of(self._end) == _HEADER_BYTES
        start = _HEADER_BYTES + (_HALF_BYTES if is_in_first_half else 0)
        data = _ENCODER.encode_lines(records)
        self._end = start + len(data)
        self._memory[start : self._end] = data
        self._offsets[_END], self._times[_DEADLINE_S] = self._end, deadline_s
        self._times[_SNAPSHOT_S] = time.monotonic()

    def read(self) -> Holdings:
        """Return the current state."""
        while True:
            snapshot_s, end = self.snapshot_s, self._offsets[_END]
            data = self._memory[_half_of(end) : end]
            if self.snapshot_s == snapshot_s:  # Otherwise this half may have been reused.
                break
        holdings = Holdings()
        for record in _DECODER.decode_lines(data):
            holdings.apply(record)
        return holdings


def _half_of(offset: int) -> int:
    """Return the start of the half that contains ``offset``."""
    return _HEADER_BYTES + (_HALF_BYTES if offset >= _HEADER_BYTES + _HALF_BYTES else 0)
