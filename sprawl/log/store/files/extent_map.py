"""The ``log`` database, which maps log positions to the extents that cover them."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from sprawl._native import extent_spans, join_extents, parse_extent
from sprawl.common.native_types import Extent
from sprawl.log.store.environment import Cursor, Environment, Transaction
from sprawl.log.store.files.layout import (
    ADOPTED_FILE_NUMBER,
    CHECKPOINT_KEY,
    Checkpoint,
    ExtentKind,
    SpanKind,
    decode_checkpoint,
    encode_checkpoint,
    lsn_key,
)
from sprawl.log.store.payloads import Range

_ENTRY_BOUNDARY_KINDS: Final = frozenset({SpanKind.ENTRIES, SpanKind.CLEANED, SpanKind.PRUNED})
# Adjacent fragments of an adopted file are separated by a page header and a fragment header.
_ADOPTED_SEPARATOR_BYTES: Final = 32
_INVENTORY_STEP_COUNT: Final = 8_192


class Gap(NamedTuple):
    """The positions between two valid extents, and the files that hold those two."""

    lsn: int
    end_lsn: int
    neighbour_files: tuple[int, ...]


@dataclass(slots=True)
class Inventory:
    """The result of reading all extents.

    ``live_ranges`` and ``live_bytes`` describe the part of each file that is in use. The first of
    the ``gaps`` starts at 0 if the oldest extents have been dropped.
    """

    live_ranges: dict[int, list[Range]] = field(default_factory=dict)
    live_bytes: dict[int, int] = field(default_factory=dict)
    gaps: list[Gap] = field(default_factory=list)
    corrupt_keys: list[bytes] = field(default_factory=list)

    def add(self, extent: Extent) -> None:
        """Count the space of an extent as in use."""
        if extent.file_bytes:
            number = extent.file_number
            add_file_range(self.live_ranges.setdefault(number, []), extent)
            self.live_bytes[number] = self.live_bytes.get(number, 0) + extent.file_bytes


def add_file_range(ranges: list[Range], extent: Extent) -> None:
    """Append the file offsets of an extent to ``ranges``, extending the last one if possible."""
    if ranges and 0 <= extent.offset - ranges[-1][1] <= _ADOPTED_SEPARATOR_BYTES:
        ranges[-1] = ranges[-1][0], extent.end_offset
    else:
        ranges.append((extent.offset, extent.end_offset))


class ExtentMap:
    """Reads and writes the ``log`` database. Corrupt values count as missing."""

    def __init__(self, environment: Environment) -> None:
        self._environment: Final = environment

    # --- Read ---

    def checkpoint(self) -> Checkpoint | None:
        """Return the stored checkpoint, or None if it is missing or corrupt."""
        with self._environment.reading() as txn:
            value = txn.get(CHECKPOINT_KEY, db=self._environment.databases["log"])
            return None if value is None else decode_checkpoint(bytes(value))

    def first_lsn(self) -> int | None:
        """Return the position of the oldest extent, or None if there is none."""
        with self._environment.reading() as txn, self._cursor(txn) as cursor:
            is_found = cursor.first() and bytes(cursor.key()) != CHECKPOINT_KEY
            return int.from_bytes(cursor.key()) if is_found else None

    def values(self, ranges: Iterable[tuple[int, int]]) -> list[bytes]:
        """Return the unverified values that overlap any ``(lsn, length)``, in order."""
        found: list[bytes] = []
        with self._environment.reading() as txn, self._cursor(txn) as cursor:
            # The cursor is at this key, the first whose value has not been taken.
            key = b""
            for lsn, length in sorted(ranges):
                if key <= lsn_key(lsn):
                    key = _seek(cursor, lsn)
                end = min(lsn_key(lsn + length), CHECKPOINT_KEY)
                while key < end:
                    found.append(bytes(cursor.value()))
                    key = bytes(cursor.key()) if cursor.next() else CHECKPOINT_KEY
        return found

    def next_entry_lsn(self, lsn: int, end_lsn: int) -> int:
        """Return the first known entry boundary from ``lsn`` on, or ``end_lsn`` if that is less."""
        if lsn >= end_lsn:
            return end_lsn
        with self._environment.reading() as txn, self._cursor(txn) as cursor:
            for extent in _extents_from(cursor, lsn):
                at = extent.lsn
                for kind, length in extent_spans(extent.value):
                    if at >= end_lsn or (at >= lsn and kind in _ENTRY_BOUNDARY_KINDS):
                        return min(at, end_lsn)
                    at += length
        return end_lsn

    def first_adopted_range(self, lsn: int, bytes_max: int) -> Range | None:
        """Return the first run of adopted extents from ``lsn`` on, up to about ``bytes_max``."""
        found: Range | None = None
        with self._environment.reading() as txn, self._cursor(txn) as cursor:
            for extent in _extents_from(cursor, lsn):
                if extent.kind == ExtentKind.ADOPTED:
                    found = found[0] if found else extent.lsn, extent.end_lsn
                    bytes_max -= extent.file_bytes
                if found and (bytes_max <= 0 or extent.file_number != ADOPTED_FILE_NUMBER):
                    break
        return found

    def inventory(self, end_lsn: int) -> Inventory:
        """Read all extents of a log that should reach ``end_lsn``."""
        found, at, previous_file = Inventory(), 0, 0
        for extent in self._joined_extents(found.corrupt_keys):
            if at < extent.lsn:
                found.gaps.append(Gap(at, extent.lsn, (previous_file, extent.file_number)))
            found.add(extent)
            at, previous_file = extent.end_lsn, extent.file_number
        if at < end_lsn:
            found.gaps.append(Gap(at, end_lsn, (previous_file,)))
        return found

    def _joined_extents(self, corrupt_keys: list[bytes]) -> Iterator[Extent]:
        """Yield the valid extents, joined where adjacent, and add the others to ``corrupt_keys``."""
        start, end_lsn, has_more = b"", 0, True
        while has_more:
            with self._environment.reading() as txn, self._cursor(txn) as cursor:
                if not cursor.set_range(start):
                    return
                joined, others = join_extents(islice(cursor, _INVENTORY_STEP_COUNT), end_lsn)
                # An exhausted cursor has an empty key.
                last = bytes(cursor.key())
            start, has_more = last + b"\0", bool(last)
            end_lsn = joined[-1].end_lsn if joined else end_lsn
            corrupt_keys += (key for key in others if key != CHECKPOINT_KEY)
            yield from joined

    def contains(self, txn: Transaction, extent: Extent) -> bool:
        """Return whether exactly this extent is stored."""
        value = txn.get(lsn_key(extent.lsn), db=self._environment.databases["log"])
        return value is not None and bytes(value) == extent.value

    # --- Write ---

    def put_checkpoint(self, txn: Transaction, checkpoint: Checkpoint) -> None:
        """Replace the checkpoint."""
        txn.put(
            CHECKPOINT_KEY, encode_checkpoint(checkpoint), db=self._environment.databases["log"]
        )

    def put(
        self, txn: Transaction, extents: Iterable[Extent], deletes: Iterable[bytes] = ()
    ) -> None:
        """Delete the keys ``deletes``, then store ``extents``."""
        database = self._environment.databases["log"]
        for key in deletes:
            txn.delete(key, db=database)
        for extent in extents:
            txn.put(lsn_key(extent.lsn), extent.value, db=database)

    def drop(self, txn: Transaction, end_lsn: int, count_max: int) -> list[Extent | None]:
        """Delete and return up to ``count_max`` extents that end by ``end_lsn``; None if corrupt."""
        dropped: list[Extent | None] = []
        end = min(lsn_key(end_lsn), CHECKPOINT_KEY)
        with self._cursor(txn) as cursor:
            while len(dropped) < count_max and cursor.first() and bytes(cursor.key()) < end:
                extent = parse_extent(bytes(cursor.value()))
                if extent is not None and extent.end_lsn > end_lsn:
                    break
                cursor.delete()
                dropped.append(extent)
        return dropped

    def _cursor(self, txn: Transaction) -> Cursor:
        return txn.cursor(self._environment.databases["log"])


def _seek(cursor: Cursor, lsn: int) -> bytes:
    """Move to the last extent that starts by ``lsn``, else to the first one. Return its key."""
    has_item = cursor.prev() if cursor.set_range(lsn_key(lsn + 1)) else cursor.last()
    return bytes(cursor.key()) if has_item or cursor.first() else CHECKPOINT_KEY


def _extents_from(cursor: Cursor, lsn: int) -> Iterator[Extent]:
    has_item = _seek(cursor, lsn) != CHECKPOINT_KEY
    while has_item:
        if (extent := parse_extent(bytes(cursor.value()))) is not None:
            yield extent
        has_item = cursor.next()
