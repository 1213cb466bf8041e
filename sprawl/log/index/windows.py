"""Lookups in the indexes of the sealed windows, by partition, offset, time and key.

Windows cover the log without gaps from the oldest retained position to the last sealed one. A
lookup reads the header, one Bloom filter value and at most two index values in a single
transaction, because an index may be replaced between lookups. Lookups run on pool threads.
"""

import asyncio
import struct
from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl._native import (
    KeyQuery,
    TtlIndex,
    all_entries,
    bloom_admits,
    check_index_value,
    find_entries,
    last_sequences,
    locate_bloom_block,
    window_header,
)
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_PAGE_BYTES, KEY_WINDOWS_COUNT
from sprawl.log.index.window_list import Window as Window  # noqa: PLC0414
from sprawl.log.index.window_list import WindowGroup, WindowList
from sprawl.log.store.environment import View
from sprawl.log.store.index_store import (
    WINDOW_KEY_BYTES,
    IndexStore,
    Section,
    section_key,
    window_key,
)

if TYPE_CHECKING:
    # These types exist only in the stub file.
    from sprawl._native import _PartitionEntry, _WindowHeader

# The highest internal topic id: $sys.topics is 1, $sys.manifest 2 and $sys.subscriptions 3.
INTERNAL_ID_MAX: Final = 3
_FIRST_OFFSETS_CACHED: Final = 4_096
_READ_HINTS_MAX: Final = 4_096
# A search by time narrows its range to about this many offsets, and then reads their entries.
_TIME_SEARCH_OFFSETS: Final = 128
_BATCH_KEY: Final = struct.Struct(">QBQHQ")
_PARTITION_KEY_STRUCT: Final = struct.Struct(">QH")
_OFFSET_KEY_STRUCT: Final = struct.Struct(">Q")
_BLOOM_KEY: Final = struct.Struct(">QBH")


class IndexCorrupted(LogDamaged):
    """A window's index is corrupt. It can be rebuilt from the log."""

    def __init__(self, window: Window, detail: str) -> None:
        super().__init__(detail, members={"lsn": window.first_lsn, "end_lsn": window.end_lsn})
        self.window: Final = window


@contextmanager
def reporting_index_corruption(window: Window) -> Iterator[None]:
    """Turn LogDamaged into IndexCorrupted, so that the index of ``window`` gets rebuilt."""
    try:
        yield
    except LogDamaged as error:
        raise IndexCorrupted(window, error.detail) from error


def verify_index(values: Iterable[tuple[bytes, bytes]]) -> tuple[_WindowHeader | None, str]:
    """Check that the key-value pairs of a sealed log window's index are intact and complete.

    Return the decoded header (None if unreadable) and a description of the first fault, or "".
    """
    header, fault = None, ""
    counts = [0] * len(Section)
    for key, value in values:
        try:
            check_index_value(key, value)
        except LogDamaged as error:
            fault = fault or error.detail
            continue
        section = key[WINDOW_KEY_BYTES]
        counts[section] += 1
        if section == Section.HEADER:
            header = window_header(value)
    if header is None:
        fault = fault or "it has no header"
    elif tuple(counts[1:]) != header["value_counts"]:
        fault = (
            fault or f"sections 1 to 8 have {counts[1:]} values of {list(header['value_counts'])}"
        )
    return header, fault


def window_of(header: _WindowHeader, cleaned_bytes: int = 0) -> Window:
    """Create a ``Window`` from its index header."""
    return Window(
        first_lsn=header["first_lsn"],
        end_lsn=header["end_lsn"],
        batches=header["batches"],
        records=header["records"],
        oldest_ns=header["oldest_ns"],
        newest_ns=header["newest_ns"],
        cleaned_bytes=cleaned_bytes,
        has_keys=header["value_counts"][Section.KEYS - 1] > 0,
    )


def verify_sections(store: IndexStore, window: Window, sections: Iterable[Section]) -> None:
    """Raise IndexCorrupted if a value of some of a window's sections is missing or corrupt."""
    with reporting_index_corruption(window):
        header = window_header(b"".join(store.values(window.first_lsn, Section.HEADER)))
        for section in sections:
            if count := header["value_counts"][section - 1]:
                items = list(store.items(section_key(window.first_lsn, section)))
                for item in items:
                    check_index_value(*item)
                if len(items) != count:
                    raise LogDamaged(f"section {section} has {len(items)} values of {count}")


def newest_sequences(store: IndexStore, window: Window) -> dict[int, int]:
    """Return the last sequence of each slot in a window. Raises IndexCorrupted."""
    with reporting_index_corruption(window):
        return newest_sequences_in(store.values(window.first_lsn, Section.SLOTS))


def newest_sequences_in(values: Iterable[bytes]) -> dict[int, int]:
    """Return the last sequence of each slot in an index's slot section. Raises LogDamaged."""
    return {slot: sequence for value in values for slot, sequence, _ in last_sequences(value)}


KeyMatches = tuple[Sequence[tuple[int, int, int]], int]
"""Matches as (topic id, partition, offset), newest first, and the position to resume below."""

BatchSummary = tuple[int, int, int, int]
"""Base offset, record count, length and append time of a batch on disk."""


class IndexedBatch(Struct, frozen=True):
    """A batch of a partition, with the position and length of its log entry."""

    base: int
    lsn: int
    length: int
    records: int
    append_ns: int

    @property
    def end(self) -> int:
        """Offset after its last record."""
        return self.base + self.records

    @property
    def summary(self) -> BatchSummary:
        """The fields from which the engine decides about retention."""
        return self.base, self.records, self.length, self.append_ns


PartitionBatch = tuple[int, int, int, int, int, int]
"""An indexed batch: topic id, partition, base offset, record count, position and length."""


def find_key_in_window(values: View, prefix: bytes, query: KeyQuery) -> list[tuple[int, int, int]]:
    """Return (topic id, partition, offset) of a window's first records that match a query.

    ``values`` holds the window's key section, each value stored under ``prefix`` plus its first
    entry. Raises LogDamaged.
    """
    matches: list[tuple[int, int, int]] = []
    found = values.seek_le(prefix + query.first, prefix) or values.seek_ge(prefix, prefix)
    while found is not None:
        some, is_more = query.find_in(found[1])
        matches += some
        if not is_more or len(matches) >= query.count_max:
            break
        found = values.seek_ge(found[0] + b"\0", prefix)
    return matches


class Windows(WindowList):
    """The sealed, indexed ranges of the log, oldest first, with lookups across their indexes."""

    def __init__(
        self, index: IndexStore, windows: Iterable[Window] = (), groups: Iterable[WindowGroup] = ()
    ) -> None:
        super().__init__(windows, groups)
        self.entries_lock: Final = asyncio.Lock()
        """Held while it matters which entries a window has. Take it before ``rewriting``."""
        self.rewriting: Final = asyncio.Lock()
        """Held while rewriting a window, from reading its bytes until its index is replaced."""
        self.has_in_place_rewrites = False
        """Whether reclaiming, a refill or a repair has run. None of them replaces the ``Window``."""
        self._index = index
        # Consecutive reads of a partition probe the same windows in their binary search.
        self._cached_first_offset = lru_cache(_FIRST_OFFSETS_CACHED)(self.first_offset_in)
        # The window in which an expected read starts, by topic id, partition and offset.
        self._read_hints: Final[dict[tuple[int, int, int], Window]] = {}
        # The keys and values of the partition sections that are in memory.
        self._cached_indexes: Final[dict[Window, tuple[list[bytes], list[bytes]]]] = {}

    @contextmanager
    def partition_items(self, window: Window) -> Iterator[list[tuple[bytes, memoryview]]]:
        """Yield the unverified pairs of a window's partition section, valid within the block."""
        section = section_key(window.first_lsn, Section.PARTITIONS)
        with self._index.view() as index:
            yield list(_items_from(index, section, section))

    def cache_indexes(self, windows: Iterable[Window]) -> None:
        """Copy the partition sections of ``windows`` to memory, except for incomplete ones.

        Raises LogDamaged.
        """
        for window in windows:
            if window in self._cached_indexes:
                continue
            section = section_key(window.first_lsn, Section.PARTITIONS)
            with self._index.view() as index:
                header = index.get(section_key(window.first_lsn, Section.HEADER))
                if header is None:
                    continue
                count = window_header(header)["value_counts"][Section.PARTITIONS - 1]
                items = [(key, bytes(value)) for key, value in _items_from(index, section, section)]
            if len(items) == count:
                self._cached_indexes[window] = [one[0] for one in items], [one[1] for one in items]

    def evict_indexes_except(self, kept: Container[Window]) -> None:
        """Free the cached indexes of all other windows."""
        for window in list(self._cached_indexes):
            if window not in kept:
                self._cached_indexes.pop(window, None)

    def batches(
        self, topic_id: int, partition: int, offset: int, lookup_bytes: int = DISK_PAGE_BYTES
    ) -> Iterator[IndexedBatch]:
        """Yield the batches of a partition that end after ``offset``, in order.

        Each index lookup locates about ``lookup_bytes`` of batches.
        """
        key, hint = (topic_id, partition), self._read_hints.pop((topic_id, partition, offset), None)
        if hint is not None and hint in self:
            lsn = hint.first_lsn
        else:
            lsn = self.seek(key, offset, lambda window: self._cached_first_offset(window, *key))
        for window in self.candidates([key], lsn):
            yield from self._iter_batches(window, topic_id, partition, offset, lookup_bytes)

    def expect_read(self, topic_id: int, partition: int, batch: IndexedBatch) -> None:
        """Let the next lookup of the batch's base offset skip the search for its window."""
        if len(self._read_hints) >= _READ_HINTS_MAX:
            self._read_hints.clear()
        if (window := self.containing(batch.lsn)) is not None:
            self._read_hints[topic_id, partition, batch.base] = window

    def batches_in(
        self, window: Window, topic_id: int, partition: int, offset: int
    ) -> Iterator[IndexedBatch]:
        """Yield the batches of a partition in one window that end after ``offset``."""
        found = self._iter_batches(window, topic_id, partition, offset)
        return (batch for batch in found if batch.end > offset)

    def partition_values(self, window: Window) -> Iterator[bytes]:
        """Yield the encoded index values that list a window's batches by partition."""
        return self._index.values(window.first_lsn, Section.PARTITIONS)

    def batches_at(self, window: Window, start: int, end: int) -> Iterator[PartitionBatch]:
        """Yield the batches that overlap positions ``[start, end)``, skipping corrupt values."""
        for value in self.partition_values(window):
            try:
                entries = all_entries(value)
            except LogDamaged:
                # The scrubber rebuilds this index.
                continue
            for topic_id, partition, base, records, lsn, length in entries:
                at = window.first_lsn + lsn
                if at < end and at + length > start:
                    yield topic_id, partition, base, records, at, length

    def batches_since(self, topic_id: int, partition: int, since_ns: int) -> Iterator[IndexedBatch]:
        """Yield the batches of a partition that were appended at or after ``since_ns``."""
        if (
            first := next((one for one in self.parts() if one.newest_ns >= since_ns), None)
        ) is None:
            return
        for window in self.candidates([(topic_id, partition)], first.first_lsn):
            if window.newest_ns < since_ns:
                continue
            offset = self._offset_before_time(window, topic_id, partition, since_ns)
            for found in self._iter_batches(window, topic_id, partition, offset):
                if found.append_ns >= since_ns:
                    yield found

    def _offset_before_time(
        self, window: Window, topic_id: int, partition: int, since_ns: int
    ) -> int:
        """Return an offset shortly before a partition's first batch from ``since_ns`` on in a window."""
        offset, step, is_growing = 0, _TIME_SEARCH_OFFSETS, True
        while window.oldest_ns < since_ns and step >= _TIME_SEARCH_OFFSETS:
            found = next(self._iter_batches(window, topic_id, partition, offset + step, 1), None)
            if found is not None and found.append_ns < since_ns:
                offset = found.end
            else:
                is_growing = False
            step = 2 * step if is_growing else step // 2
        return offset

    def find_key(self, query: KeyQuery, below_lsn: int) -> KeyMatches | None:
        """Search the key indexes of the windows that start below ``below_lsn``, newest first.

        Stops at the first window with a match, or after ``KEY_WINDOWS_COUNT`` windows. Return the
        matching (topic id, partition, offset) tuples and the next ``below_lsn``, or None if no
        window is left to search. Raises IndexCorrupted.
        """
        since_ns, earlier = query.since_ns, self.overlapping(0, below_lsn)
        windows = [one for one in earlier if one.has_keys and one.newest_ns >= since_ns]
        if not (windows := windows[-KEY_WINDOWS_COUNT:]):
            return None
        with self._index.view() as index:
            for window in reversed(windows):
                section = section_key(window.first_lsn, Section.KEYS)
                # A context manager for each window would take as long as its probe.
                try:
                    matches = find_key_in_window(index, section, query)
                except LogDamaged as error:
                    raise IndexCorrupted(window, error.detail) from error
                if matches:
                    return matches[::-1], window.first_lsn
        return (), windows[0].first_lsn

    def verify_window_index(self, window: Window) -> None:
        """Raise IndexCorrupted if any value of the window's index is missing or corrupt."""
        _, fault = verify_index(self._index.items(window_key(window.first_lsn)))
        if fault:
            raise IndexCorrupted(window, fault)

    def ttls(self, window: Window) -> TtlIndex:
        """Return the TTLs of a window's records. Raises LogDamaged."""
        return TtlIndex(list(self._index.values(window.first_lsn, Section.EXPIRIES)))

    def ttls_of(self, topic_id: int, partition: int, batches: Sequence[IndexedBatch]) -> TtlIndex:
        """Return the TTLs for consecutive batches of a partition. Raises IndexCorrupted."""
        values: list[bytes] = []
        first, last = batches[0], batches[-1]
        for window in self.candidates([(topic_id, partition)], first.lsn, last.lsn + 1):
            section = section_key(window.first_lsn, Section.EXPIRIES)
            prefix = section + _PARTITION_KEY_STRUCT.pack(topic_id, partition)
            found = self._index.seek_le(
                prefix + _OFFSET_KEY_STRUCT.pack(first.base), section
            ) or self._index.seek_ge(section, section)
            while found is not None and found[0] < prefix + _OFFSET_KEY_STRUCT.pack(last.end):
                try:
                    check_index_value(*found)
                except LogDamaged as error:
                    raise IndexCorrupted(window, error.detail) from error
                values.append(found[1])
                found = self._index.seek_ge(found[0] + b"\0", section)
        return TtlIndex(values)

    def first_offset_in(self, window: Window, topic_id: int, partition: int) -> int | None:
        """Return a partition's first offset in a window, or None. Raises IndexCorrupted."""
        return next((f.base for f in self._iter_batches(window, topic_id, partition, 0, 1)), None)

    def _iter_batches(
        self,
        window: Window,
        topic_id: int,
        partition: int,
        offset: int,
        bytes_max: int = DISK_PAGE_BYTES,
    ) -> Iterator[IndexedBatch]:
        has_more = True
        while has_more:
            entries, has_more = self._find_index_entries(
                window, topic_id, partition, offset, bytes_max
            )
            for base, lsn, length, records, append_ns in entries:
                offset = base + records
                yield IndexedBatch(base, window.first_lsn + lsn, length, records, append_ns)

    def _find_index_entries(
        self, window: Window, topic_id: int, partition: int, offset: int, bytes_max: int
    ) -> tuple[list[_PartitionEntry], bool]:
        """Return the partition's next index entries in a window, and whether more may follow."""
        key = _BATCH_KEY.pack(window.first_lsn, Section.PARTITIONS, topic_id, partition, offset)
        if (cached := self._cached_indexes.get(window)) is not None:
            keys, values = cached
            start = max(bisect_right(keys, key) - 1, 0)
            try:
                return _search_values(values[start:], topic_id, partition, offset, bytes_max)
            except LogDamaged as error:
                raise IndexCorrupted(window, error.detail) from error
        section = section_key(window.first_lsn, Section.PARTITIONS)
        with self._index.view() as index:
            try:
                header = index.get(section_key(window.first_lsn, Section.HEADER))
                if header is None:
                    # A deleted window is removed from the list before its index is.
                    if self.containing(window.first_lsn) is not None:
                        raise LogDamaged("it has no header")
                    return [], False
                if not _may_have_partition(index, header, topic_id, partition):
                    return [], False
                found = (value for _, value in _items_from(index, key, section))
                return _search_values(found, topic_id, partition, offset, bytes_max)
            except LogDamaged as error:
                raise IndexCorrupted(window, error.detail) from error


def _items_from(index: View, key: bytes, section: bytes) -> Iterator[tuple[bytes, memoryview]]:
    """Yield a section's pairs from the greatest key <= ``key``, or else from the first key."""
    found = index.seek_le(key, section) or index.seek_ge(key, section)
    while found is not None:
        yield found
        found = index.seek_ge(found[0] + b"\0", section)


def _search_values(
    values: Iterable[bytes | memoryview], topic_id: int, partition: int, offset: int, bytes_max: int
) -> tuple[list[_PartitionEntry], bool]:
    """Return the partition's next entries in consecutive values, and whether more may follow."""
    for value in values:
        entries, is_at_end = find_entries(value, topic_id, partition, offset, bytes_max)
        if not is_at_end:
            # Checking for another entry here costs less than a further lookup.
            return entries, bool(entries) and _has_later_entry(
                value, topic_id, partition, entries[-1]
            )
        if entries:
            return entries, True
    return [], False


def _has_later_entry(
    value: bytes | memoryview, topic_id: int, partition: int, last: _PartitionEntry
) -> bool:
    """Return whether an index value has an entry of the partition after ``last``."""
    base, _, _, records, _ = last
    entries, is_at_end = find_entries(value, topic_id, partition, base + records, 0)
    return bool(entries) or is_at_end


def _may_have_partition(index: View, head: memoryview, topic_id: int, partition: int) -> bool:
    """Return False if the Bloom filter of the window with header ``head`` rules out a partition."""
    header = window_header(head)
    first_lsn, bloom_bytes = header["first_lsn"], header["bloom_bytes"]
    bloom_position = locate_bloom_block(topic_id, partition, bloom_bytes)
    if bloom_position is None:
        return False
    value = index.get(_BLOOM_KEY.pack(first_lsn, Section.BLOOM, bloom_position[0]))
    # If the filter is missing, search the window.
    return value is None or bloom_admits(value, topic_id, partition, bloom_bytes)
