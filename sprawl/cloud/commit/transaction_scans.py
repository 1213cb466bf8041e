"""Find in the local log what a restore from the bucket needs to keep transactions atomic."""

import sys
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import suppress
from functools import cache
from operator import itemgetter
from typing import Final

from sprawl._native import TransactionIndex
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.permits import Epochs
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.cloud.stats import TransactionWrites
from sprawl.cloud.store.transaction_index import BATCH_KIND, ENTRY
from sprawl.errors import LogDamaged, NotFound, Unavailable
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.store.index_store import Section

_VALUE_HEADER_BYTES: Final = 16
# Selects the topic id, partition and producer id of an entry.
_producer_key: Final = itemgetter(0, 6, 2)


class TransactionScanner:
    """Reads the windows' transactional batches and markers. The broker sets ``writes``."""

    def __init__(self, log: LocalLog, window_queries: WindowQueries) -> None:
        self.writes: Callable[[], TransactionWrites] = TransactionWrites
        self.last_built: Window | None = None
        """The newest window whose build had transactional batches."""
        self._log: Final = log
        self._query: Final = window_queries.query
        self._sealed_markers_count = 0
        # The slots of the last scan, and the LSN below which they have no batch to upload.
        self._scanned: tuple[Epochs, int] = {}, 0

    async def entries_with_markers(
        self, windows: Sequence[Window], slots: Container[int]
    ) -> bytes | None:
        """Return the entries of stable windows, and the markers that end their batches in ``slots``.

        Return None if a marker may be missing.
        """
        entries = await self._query(self._read_with_markers, windows, slots)
        if entries is None:
            with suppress(Unavailable):
                await self._log.disk.seal_until_now()
            entries = await self._query(self._read_with_markers, windows, slots)
        return entries

    async def oldest_local_ns(self, slots: Epochs) -> int | None:
        """Return the append time of the oldest transactional batch that has yet to be uploaded.

        Return None if ``slots`` have no such batch, and 0 if that cannot be determined now.
        """
        markers_count = self.writes().markers
        times = [one.started_ns for one in self._log.engine.transactions.open_transactions()[:1]]
        try:
            sealed_ns = await self._query(self._oldest_sealed_ns, slots)
            if sealed_ns is None and markers_count != self._sealed_markers_count:
                await self._log.disk.seal_until_now()
                self._sealed_markers_count = markers_count
                sealed_ns = await self._query(self._oldest_sealed_ns, slots)
        except Unavailable:
            return 0
        return min(times if sealed_ns is None else [*times, sealed_ns], default=None)

    def _read_with_markers(self, windows: Sequence[Window], slots: Container[int]) -> bytes | None:
        if not (entries := b"".join(map(self._read_entries, windows))):
            return entries
        if any(
            kind == BATCH_KIND and slot in slots for *_, slot, kind in ENTRY.iter_unpack(entries)
        ):
            # Concurrent builds scan in any order.
            self.last_built = max(
                *windows, self.last_built or windows[0], key=lambda one: one.newest_ns
            )
        if any(window.cleaned_bytes for window in windows):
            return None
        keys = map(_producer_key, ENTRY.iter_unpack(entries))
        last_entries = dict(zip(keys, ENTRY.iter_unpack(entries), strict=True))
        unended = {
            key
            for key, (topic_id, base, _, _, count, _, partition, slot, kind) in last_entries.items()
            if kind == BATCH_KIND
            and slot in slots
            and self._is_live(topic_id, partition, base + count - 1)
        }
        markers = list(self._find_markers(windows[-1].end_lsn, unended))
        return b"".join([entries, *markers]) if len(markers) == len(unended) else None

    def _find_markers(self, first_lsn: int, keys: Collection[object]) -> Iterator[bytes]:
        """Yield the next marker for each producer key, up to the first cleaned window."""
        remaining = set(keys)
        for window in (one for one in self._log.windows.all if one.first_lsn >= first_lsn):
            if window.cleaned_bytes or not remaining:
                return
            for entry in ENTRY.iter_unpack(self._read_entries(window)):
                if entry[-1] != BATCH_KIND and _producer_key(entry) in remaining:
                    remaining.remove(_producer_key(entry))
                    yield ENTRY.pack(*entry)
                if not remaining:
                    return

    def _oldest_sealed_ns(self, slots: Epochs) -> int | None:
        scanned_slots, scanned_lsn = self._scanned
        last_uploaded = cache(self._log.catalogue.last_offset)
        oldest_ns: int | None = None
        first_lsn = scanned_lsn if slots == scanned_slots else 0
        for window in self._log.windows.overlapping(first_lsn, sys.maxsize):
            if oldest_ns is not None and window.oldest_ns >= oldest_ns:
                continue
            entries = ENTRY.iter_unpack(self._read_entries(window))
            for topic_id, base, _, append_ns, count, _, partition, slot, kind in entries:
                if (
                    (oldest_ns is None or append_ns < oldest_ns)
                    and kind == BATCH_KIND
                    and slot in slots
                    and base > last_uploaded(slot, topic_id, partition)
                    and self._is_live(topic_id, partition, base + count - 1)
                ):
                    oldest_ns = append_ns
            if oldest_ns is None:
                self._scanned = slots, window.end_lsn
        return oldest_ns

    def _is_live(self, topic_id: int, partition: int, offset: int) -> bool:
        """Return False if a record was aborted or removed."""
        engine = self._log.engine
        with suppress(NotFound):
            if not engine.transactions.aborted_ranges(topic_id, partition, offset, offset + 1):
                return engine.partitions.is_needed(topic_id, partition, offset + 1)
        return False

    def _read_entries(self, window: Window) -> bytes:
        values = list(self._log.store.index.values(window.first_lsn, Section.TRANSACTIONS))
        try:
            TransactionIndex(values)  # Verifies the checksums.
        except LogDamaged as error:
            raise IndexCorrupted(window, error.detail) from error
        return b"".join(value[_VALUE_HEADER_BYTES:] for value in values)
