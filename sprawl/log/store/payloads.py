"""The interface to the stored bytes of the log: read, append, rewrite, drop and scan.

Callers deal only in log positions and entries. ``fragments`` implements the interface on LMDB.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from msgspec import Struct

from sprawl._native import Slice, SlotSnapshots
from sprawl.log.store.environment import Transaction
from sprawl.log.store.index_store import Item

Buffer: TypeAlias = bytes | memoryview | Slice

Range = tuple[int, int]
"""The log positions ``[start, end)``, on entry boundaries."""

ClaimedBatch = tuple[int, int, int, int]
"""The unverified topic id, partition, base offset and record count in a corrupt entry's header."""


class LogBytes(Struct, frozen=True):
    """The contiguous log bytes ``[lsn, lsn + len(data))``."""

    lsn: int
    data: bytes


class Corruption(Struct, frozen=True):
    """A corrupt or missing log range ``[lsn, end_lsn)`` and the reason.

    A scan also sets ``claim`` if the range starts with an entry header.
    """

    lsn: int
    end_lsn: int
    why: str
    claim: ClaimedBatch | None = None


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
    """A planned replacement of ``[lsn, end_lsn)``. Only the payload store interprets ``items``."""

    lsn: int
    end_lsn: int
    items: Sequence[Item]

    @property
    def size_bytes(self) -> int:
        """The amount of data to write."""
        return sum(len(value) for _, value in self.items)


class PayloadStore(Protocol):
    """The bytes of a log, by position. Entries keep their positions through every rewrite.

    Every method blocks. Those that write are synced on return, and only one thread may call them.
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

    def iter_range(self, lsn: int, end_lsn: int | None = None) -> Iterator[LogBytes | Absent]:
        """Yield the data and absent ranges that make up ``[lsn, end_lsn)``, in order.

        ``end_lsn`` defaults to the current end of the log. The parts need not align with entries.
        """

    # --- Append ---

    def append(self, lsn: int, parts: Sequence[Buffer]) -> None:
        """Atomically append whole entries at ``lsn``, which must be the end of the log.

        The first append after opening or after a failure may start elsewhere. It may repeat stored
        bytes, because a failed append may still have reached the disk.
        """

    def append_hole(self, end_lsn: int) -> None:
        """Extend the log to ``end_lsn``, leaving a hole that reads report as corruption."""

    # --- Rewrite ---

    def plan_cleaning(
        self, window: Range, kept: Sequence[Range], replaced: Mapping[int, bytes]
    ) -> tuple[list[LogBytes], list[Rewrite]]:
        """Plan to turn all of ``window`` into ``Cleaned`` ranges, except the ``kept`` ones.

        ``replaced`` holds shorter versions of other entries, by position. Return the remaining
        bytes and the rewrites, each of which leaves a valid log. Raises LogDamaged.
        """

    def split(self, window: Range) -> list[Range]:
        """Split a window into ranges that are small enough for one rewrite. Raises LogDamaged."""

    def plan_removal(self, step: Range, dead: Sequence[Range]) -> Rewrite | None:
        """Plan to turn the ``dead`` ranges in ``step``, a result of ``split``, into ``Pruned`` ones.

        Return None if nothing would change. Raises LogDamaged.
        """

    def plan_refill(
        self, step: Range, entries: Sequence[tuple[int, bytes]]
    ) -> tuple[Rewrite, int] | None:
        """Plan to restore pruned ``entries``, given with their positions, in a result of ``split``.

        Return the rewrite and the change in absent bytes, or None if nothing would change. Raises
        LogDamaged.
        """

    def rewrite(self, txn: Transaction, rewrite: Rewrite) -> None:
        """Apply a planned rewrite. ``LogStore.rewrite`` supplies the transaction."""

    def overwrite(self, lsn: int, data: bytes) -> None:
        """Store ``data``, which starts with an entry, over corrupt or missing bytes at ``lsn``."""

    def restore_framing(self, lsn: int, end_lsn: int) -> None:
        """Repair the store's own headers in a range, so that entry checksums judge the bytes."""

    # --- Drop ---

    def drop(self, txn: Transaction, end_lsn: int, count_max: int) -> int:
        """Delete up to ``count_max`` values that end at or below ``end_lsn``, and count them.

        ``LogStore.drop_window`` supplies the transaction.
        """

    # --- Scan ---

    def scan(self, lsn: int, end_lsn: int, *, requires_end: bool = True) -> Iterator[ScanStep]:
        """Verify the checksum of every entry in ``[lsn, end_lsn)``, a few megabytes per step.

        With ``requires_end``, it is corruption if the stored bytes stop before ``end_lsn``.
        """
