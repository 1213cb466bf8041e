"""Find entries by slot sequence for a peer that is repairing its log. Runs on pool threads."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Final

from sprawl.limits import REMOTE_FETCH_BYTES_MAX
from sprawl.log.index.slot_entries import find_slot_entries, windows_from_sequence
from sprawl.log.index.window_list import WindowList
from sprawl.log.index.windows import Window
from sprawl.log.recovery.lost_entries import load_losses
from sprawl.log.repair.entry_parser import (
    HEADER_BYTES,
    KIND_TRUNCATION,
    ParsedEntry,
    header_of,
    is_intact,
    possibly_stale_entries,
    read_unverified,
)
from sprawl.log.repair.messages import Entries, Wanted
from sprawl.log.store.log_store import LogStore

_StoredEntry = tuple[int, int, bytes]
"""Sequence, epoch and unverified bytes."""


class EntrySource:
    """A view of a log: its indexed ``windows``, and a function that will ``scan`` its other parts."""

    def __init__(
        self, store: LogStore, windows: Sequence[Window], scan: Callable[[], Iterable[ParsedEntry]]
    ) -> None:
        self._store: Final = store
        self._windows: Final = WindowList(windows)
        self._scan_unindexed: Final = scan

    @cached_property
    def _scanned(self) -> list[ParsedEntry]:
        return list(self._scan_unindexed())

    @cached_property
    def _possibly_stale_entries(self) -> dict[int, list[_StoredEntry]]:
        """The entries in unindexed ranges that the store cannot verify, by slot."""
        found: dict[int, list[_StoredEntry]] = {}
        for corrupt in (one for one in self._scanned if one.header is None):
            for _, data, header, _ in possibly_stale_entries(self._store.payloads, corrupt):
                if header is not None and header.is_replicated:
                    found.setdefault(header.slot, []).append((header.sequence, header.epoch, data))
        return found

    @cached_property
    def _unindexed_entries(self) -> dict[int, list[_StoredEntry]]:
        """The entries that no index lists and no truncation has voided, by slot."""
        lost = (
            ParsedEntry(one.lsn, one.header, header_of(one.header), is_corrupt=True)
            for one in load_losses(self._store.state)
            if one.header
        )
        found: dict[int, list[_StoredEntry]] = {}
        for _, data, header, is_corrupt in (*lost, *self._scanned):
            if header is None:
                continue
            copies = found.setdefault(header.slot, [])
            if header.is_replicated:
                copies.append((header.sequence, header.epoch, data))
            elif header.kind == KIND_TRUNCATION and not is_corrupt:
                copies[:] = [one for one in copies if one[0] < header.sequence]
        return found

    def read(self, wanted: Iterable[Wanted]) -> Entries:
        """Return the wanted entries, up to the size limit of a response. Raises IndexCorrupted."""
        result, size = Entries(), 0
        for one in wanted:
            for data, is_verified in self._copies(one):
                if (size := size + len(data)) > REMOTE_FETCH_BYTES_MAX:
                    result.is_partial = True
                    return result
                (result.intact if is_verified else result.corrupt).append(data)
        return result

    def _copies(self, wanted: Wanted) -> Iterator[tuple[bytes, bool]]:
        """Yield the copies of the wanted entries, each with whether it is verified."""
        slot, anchor = wanted.slot, wanted.anchor
        anchors = self._stored_entries(slot, anchor, anchor + 1) if wanted.epoch else ()
        is_same_history = not wanted.epoch or any(epoch == wanted.epoch for _, epoch, _ in anchors)
        count = 0
        for _, epoch, data in self._stored_entries(slot, wanted.first, wanted.end):
            count += 1
            if is_same_history or epoch == wanted.epoch:
                yield data, is_intact(data)
        if count >= wanted.end - wanted.first:
            return
        for sequence, epoch, data in self._possibly_stale_entries.get(slot, ()):
            if wanted.first <= sequence < wanted.end:
                # The requester's log has the anchor, and so every earlier entry of its epoch.
                is_in_history = 0 < epoch == wanted.epoch and sequence <= anchor
                yield data, is_in_history and is_intact(data)

    def _stored_entries(self, slot: int, first: int, end: int) -> Iterator[_StoredEntry]:
        missing = end - first
        for window in windows_from_sequence(self._store.index, self._windows, slot, first):
            sequence = first
            while sequence < end and (
                found := find_slot_entries(self._store.index, window, slot, sequence)
            ):
                for number, lsn, epoch in found[: bisect_left(found, (end,))]:
                    missing -= 1
                    yield number, epoch, self._read_indexed_entry(lsn, window.end_lsn)
                sequence = found[-1][0] + 1
            if not missing:
                return
        yield from (one for one in self._unindexed_entries.get(slot, ()) if first <= one[0] < end)

    def _read_indexed_entry(self, lsn: int, limit_lsn: int) -> bytes:
        """Read an indexed entry or its corrupt bytes, but never a valid stale entry."""
        if is_intact(entry := self._read_entry(lsn, limit_lsn, allow_stale=False)):
            return entry
        stored = self._read_entry(lsn, limit_lsn, allow_stale=True)
        return entry if is_intact(stored) else stored

    def _read_entry(self, lsn: int, limit_lsn: int, *, allow_stale: bool) -> bytes:
        """Read an entry, or only its header if the two length fields disagree."""
        read = partial(read_unverified, self._store.payloads, lsn, allow_stale=allow_stale)
        start = read(lsn + HEADER_BYTES)
        header = header_of(start)
        if header.length != HEADER_BYTES + header.batch_length:
            return start
        return read(min(lsn + header.length, limit_lsn))
