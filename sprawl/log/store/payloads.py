"""The interface to the stored bytes of the log: read, append, rewrite, drop and scan.

Callers deal only in log positions and entries. ``files`` implements the interface on log files.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from msgspec import Struct

from sprawl._native import ExtentReader, Slice, SlotSnapshots
from sprawl.log.store.environment import Transaction

type Buffer = bytes | memoryview | Slice

Range = tuple[int, int]
"""The log positions ``[start, end)``, on entry boundaries."""

UnverifiedHeader = tuple[int, int, int, int]
"""The unverified topic id, partition, base offset and record count in a corrupt entry's header."""


class StoredRanges(Struct, frozen=True):
    """The log directory, extent headers and (LSN, length) ranges for an ``ExtentReader``."""

    folder: str
    extents: list[bytes]
    ranges: list[tuple[int, int]]


class LogBytes(Struct, frozen=True):
    """The contiguous log bytes ``[lsn, lsn + len(data))``."""

    lsn: int
    data: bytes


class Corruption(Struct, frozen=True):
    """A corrupt or missing log range ``[lsn, end_lsn)`` and the reason.

    A scan also sets ``header`` if the range starts with an entry header. It sets
    ``is_only_unverifiable`` if the range has no indexed batch, and cannot be verified until a
    corrupt batch near it is repaired.
    """

    lsn: int
    end_lsn: int
    why: str
    header: UnverifiedHeader | None = None
    is_only_unverifiable: bool = False


class Cleaned(Struct, frozen=True):
    """A log range ``[lsn, end_lsn)`` whose obsolete batches were removed by cleaning."""

    lsn: int
    end_lsn: int


class Pruned(Struct, frozen=True):
    """A log range ``[lsn, end_lsn)`` whose batches were removed because other nodes store them."""

    lsn: int
    end_lsn: int


Absent = Corruption | Cleaned | Pruned
"""A log range whose bytes are not available locally."""


def is_corrupt(data: bytes | Absent) -> bool:
    """Return whether the result of reading an indexed entry shows corruption."""
    if isinstance(data, bytes):
        return not SlotSnapshots.is_intact(data)
    return isinstance(data, Corruption)


class ScanStep(NamedTuple):
    """The amount that one step of a scan has read, and the corruption that it found."""

    read_bytes: int
    corrupt: Sequence[Corruption]


class Rewrite(Struct, frozen=True):
    """A change whose data is synced in a new file, and which ``LogStore`` has yet to apply.

    Only the payload store interprets the extents. ``pruned_bytes`` is the change in pruned bytes.
    """

    old_extents: Sequence[bytes]
    new_extents: Sequence[bytes]
    pruned_bytes: int


class PayloadStore(Protocol):
    """The bytes of a log, by position. Entries keep their positions through every rewrite.

    Every method blocks. Appends are synced on return, and belong to the thread that writes LMDB.
    Any thread may read, scan, or stage a rewrite. The ``stage_`` methods return None if nothing
    would change, and raise DiskFull or LogDamaged.
    """

    # --- Read ---

    def bounds(self) -> tuple[int, int]:
        """Return the stored positions ``[first, end)``, or ``(0, 0)`` if the log is empty.

        ``first`` may be below ``LogStore.start_lsn``.
        """

    def read(self, lsn: int, length: int) -> bytes:
        """Read ``length`` bytes at ``lsn``. Raises LogDamaged if any of them are absent."""

    def read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        """Read each ``(lsn, length)`` from one consistent state of the log.

        Each result is the bytes, or the first absent part of the range. The total length must not
        exceed ``LOG_READ_BYTES_MAX``.
        """

    def read_entries(self, entries: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        """Read indexed entries like ``read_ranges``, even if compaction has shortened them since."""

    def iter_range(
        self, lsn: int, end_lsn: int | None = None, *, allow_stale: bool = False
    ) -> Iterator[LogBytes | Absent]:
        """Yield the data and absent ranges that make up ``[lsn, end_lsn)``, in order.

        ``end_lsn`` defaults to the current end of the log. The parts need not align with entries.
        With ``allow_stale``, the data may include valid entries that were not written there.
        """

    def with_extents[T](
        self, ranges: Sequence[tuple[int, int]], read: Callable[[ExtentReader], T]
    ) -> T:
        """Run a native ``read`` of each ``(lsn, length)``; again if they were rewritten meanwhile."""

    def locate(self, ranges: Sequence[Range]) -> StoredRanges | None:
        """Return where the data of ascending ``ranges`` is stored, or None if some of it is lost.

        Another process can read those bytes. They are valid if a second call gives the same result.
        """

    # --- Append ---

    def append(self, lsn: int, parts: Sequence[Buffer]) -> None:
        """Atomically append whole entries at ``lsn``, the end of the log.

        An empty log may start at any position. A retry may repeat stored bytes, because a failed
        append may still have reached the disk.
        """

    def append_absent(self, part: Absent) -> None:
        """Extend the log by a range that has no bytes."""

    # --- Rewrite ---

    def split(self, window: Range) -> list[Range]:
        """Split a window, at entries, into ranges that are small enough for one rewrite."""

    def stage_cleaning(
        self, window: Range, removed: Sequence[Range], replaced: Mapping[int, bytes]
    ) -> Rewrite | None:
        """Turn the ``removed`` ranges into ``Cleaned`` ones, and store ``replaced`` by position."""

    def stage_removal(self, step: Range, dead: Sequence[Range]) -> Rewrite | None:
        """Turn the ``dead`` ranges in ``step``, a result of ``split``, into ``Pruned`` ones."""

    def stage_refill(self, step: Range, entries: Sequence[tuple[int, bytes]]) -> Rewrite | None:
        """Restore pruned ``entries``, given with their positions, in a result of ``split``."""

    def stage_repair(self, entries: Mapping[int, bytes]) -> Rewrite | None:
        """Store ``entries`` over the corrupt or lost bytes at their positions."""

    def stage_relocation(self, step: Range) -> Rewrite | None:
        """Copy the extents that overlap ``step`` to a new file, unchanged."""

    def first_adopted_range(self, bytes_max: int) -> Range | None:
        """Return the oldest range that is still in the data file of an older format, if any."""

    def rewrite(self, txn: Transaction, rewrite: Rewrite) -> None:
        """Apply a staged rewrite for ``LogStore``. Raises Unavailable if its range has changed."""

    def discard(self, rewrite: Rewrite) -> None:
        """Delete the file of a staged rewrite that was not applied."""

    # --- Drop ---

    def drop(self, txn: Transaction, end_lsn: int, count_max: int) -> int:
        """Delete up to ``count_max`` extents that end at or below ``end_lsn``, and count them.

        ``LogStore.drop_window`` supplies the transaction.
        """

    # --- Scan ---

    def scan(self, lsn: int, end_lsn: int, *, requires_end: bool = True) -> Iterator[ScanStep]:
        """Verify the checksum of every entry in ``[lsn, end_lsn)``, a few megabytes per step.

        With ``requires_end``, it is corruption if the stored bytes stop before ``end_lsn``.
        """
