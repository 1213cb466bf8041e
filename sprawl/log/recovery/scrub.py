"""Verify the sealed windows continuously in the background.

Corruption is reported once, with its topic, partition and offsets, and corrupt indexes are rebuilt
from the log. The scrubber reads at most ``SCRUB_BYTES_PER_S``, holds no transaction while it
sleeps, and leaves the repair of indexed batches to ``BatchRepair``.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import takewhile
from typing import Final

from sprawl._native import LogScan
from sprawl.errors import LogDamaged
from sprawl.limits import SCRUB_BYTES_PER_S, SCRUB_PAUSE_S, SCRUB_START_S
from sprawl.log.index.corruption import Claim, CorruptionRegistry
from sprawl.log.index.floors import dead_slots, load_floors
from sprawl.log.index.verification import build_block
from sprawl.log.index.windows import IndexCorrupted, Window, Windows, window_of
from sprawl.log.recovery.scan import corruption_state, known_corruption
from sprawl.log.stats import CorruptRange
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import Item, LogStore
from sprawl.log.store.read_pool import Run

_log: Final = logging.getLogger("sprawl.log")
_PART_PIECES: Final = 64

Event = tuple[str, int, int, str, Claim | None]
"""A scan result: kind, start, end, reason, and the header fields of a corrupt entry."""

_Finding = tuple[int, int, str, Claim | None]
"""A corrupt range: start, end, reason, and the header fields of its first entry."""


class Scrubber:
    """Scans sealed windows for corruption and rebuilds corrupt indexes."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        committer: Committer,
        *,
        run: Run,
        corruption: CorruptionRegistry,
        is_pruned: Callable[[Window], bool] = lambda _: False,
    ) -> None:
        self.bytes = 0
        self.rebuilt_count = 0
        self.repair_unindexed: Callable[[Window, int, int], Awaitable[None]] | None = None
        """Fetches a corrupt range of a window from peers, without using its index."""
        self._corruption = corruption
        self._is_pruned = is_pruned
        # First positions of the windows whose index cannot be rebuilt.
        self._unrepairable: set[int] = set()
        self._store = store
        self._windows = windows
        self._committer = committer
        self._run = run
        # The starts of the corrupt ranges at each window's last scan.
        self._reported: dict[int, set[int]] = {}
        # Serializes repairs when many reads hit one corrupt window. A concurrent scrub may rebuild
        # it a second time, which is harmless.
        self._repair_lock = asyncio.Lock()

    async def run(self) -> None:
        """Scrub all windows periodically until cancelled."""
        await asyncio.sleep(SCRUB_START_S)
        while True:
            await self.round(SCRUB_BYTES_PER_S)
            await asyncio.sleep(SCRUB_PAUSE_S)

    async def round(self, bytes_per_s: float) -> None:
        """Verify every current window, reading at most ``bytes_per_s``."""
        for window in self._windows.all:
            try:
                await self._verify(window, bytes_per_s)
            except LogDamaged as error:
                # Continue with the other windows. The next round retries this one.
                _log.error("window %d cannot be repaired: %s", window.first_lsn, error.detail)

    def is_unrepairable(self, window: Window) -> bool:
        """Return True if a window's corrupt index cannot be rebuilt because it has been pruned."""
        return window.first_lsn in self._unrepairable

    async def repair_index(self, window: Window) -> None:
        """Rebuild a window's index immediately if it is still corrupt."""
        if self.is_unrepairable(window):
            return
        async with self._repair_lock:
            async with self._windows.rewriting:
                is_bad = window in self._windows.all and await self._run(
                    lambda: self._has_bad_index(window)
                )
            if is_bad:
                await self._verify(window, math.inf)

    async def _verify(self, window: Window, bytes_per_s: float) -> None:
        ranges = await self._bad_ranges(window, bytes_per_s)
        has_bad_index = bool(ranges) and await self._run(lambda: self._has_bad_index(window))
        if has_bad_index and (repair := self.repair_unindexed) is not None:
            # The rebuilt index would omit these batches permanently.
            for start, end, *_ in ranges:
                await repair(window, start, end)
        async with self._windows.rewriting:
            if window not in self._windows.all:
                # The window was deleted or cleaned during the scan. The next round rechecks it.
                return
            if ranges and self._windows.has_sparse_rewrites:
                # Rescan, because reclaiming, a refill or a repair may have changed it during the scan.
                ranges = await self._bad_ranges(window, math.inf)
            reported = self._reported.pop(window.first_lsn, set())
            if ranges:
                self._reported[window.first_lsn] = {start for start, *_ in ranges}
            if fresh := [one for one in ranges if one[0] not in reported]:
                await self._report(window, fresh)
            if not await self._run(lambda: self._has_bad_index(window)):
                return
            if self._is_pruned(window):
                why = "the index of a pruned window cannot be rebuilt"
                self._unrepairable.add(window.first_lsn)
                self._corruption.record_unindexed(window.first_lsn, None, why)
                raise LogDamaged(why)
            await self._persist_corrupt_ranges(ranges)
            await self._rebuild(window, ranges)

    async def _bad_ranges(self, window: Window, bytes_per_s: float) -> list[_Finding]:
        """Scan a window's log bytes and return the corrupt ranges."""
        scan = LogScan(window.first_lsn)
        pieces = takewhile(
            lambda piece: int.from_bytes(piece[0], "big") < window.end_lsn,
            self._store.iter_fragments(window.first_lsn),
        )
        events: list[Event] = []
        while part := await self._run(lambda: _scan_next(scan, pieces)):
            found, size = part
            events += found
            self.bytes += size
            await asyncio.sleep(size / bytes_per_s)
        events += scan.finish()
        ranges: list[_Finding] = [
            (start, min(end, window.end_lsn), why, claim)
            for kind, start, end, why, claim in events
            if kind in ("damaged", "torn") and start < window.end_lsn
        ]
        # The scan cannot detect missing fragments after the last one that it saw.
        end_lsn = max((end for _, _, end, _, _ in events), default=window.first_lsn)
        if end_lsn < window.end_lsn:
            ranges.append((end_lsn, window.end_lsn, "the log fragment is missing", None))
        return ranges

    def _has_bad_index(self, window: Window) -> bool:
        try:
            self._windows.verify_window_index(window)
        except IndexCorrupted as error:
            _log.error("damaged index of window %d: %s", window.first_lsn, error.detail)
            return True
        return False

    async def _persist_corrupt_ranges(self, ranges: list[_Finding]) -> None:
        """Persist corrupt ranges for recovery, because the rebuilt index will omit their batches."""
        if ranges:
            ends = [end for _, end, *_ in ranges]
            known = await self._run(lambda: known_corruption(self._store, ends))
            done = asyncio.Event()
            self._committer.submit((), done.set, state=corruption_state(known))
            await done.wait()

    async def _rebuild(self, window: Window, ranges: list[_Finding]) -> None:
        """Rebuild and store a window's index, skipping the corrupt ``ranges``."""
        skip = [(start, end) for start, end, *_ in ranges]
        built, items, stale = await self._run(lambda: self._built(window, skip))
        done = asyncio.get_running_loop().create_future()

        def then() -> None:
            if not done.done():
                done.set_result(None)

        self._committer.submit(items, then, deletes=stale)
        await done
        self._windows.replace(window, built)
        self.rebuilt_count += 1
        _log.warning("index of window %d was rebuilt from the log", window.first_lsn)

    def _built(
        self, window: Window, corrupt: list[tuple[int, int]]
    ) -> tuple[Window, list[Item], list[bytes]]:
        block = build_block(self._store, window.first_lsn, window.end_lsn, corrupt)
        keys = {bytes(key) for key, _ in block.items}
        existing = self._store.index_iter(window.first_lsn.to_bytes(8, "big"))
        return (
            window_of(block.header, block.cleaned_bytes),
            list(block.items),
            [key for key, _ in existing if key not in keys],
        )

    def _is_dead(self, window: Window, end_lsn: int) -> bool:
        """Return whether the unindexed corrupt range up to ``end_lsn`` held only dropped slots."""
        return (
            dead_slots(load_floors(self._store), window.first_lsn) != 0
            and end_lsn not in known_corruption(self._store, ())
            and not self._has_bad_index(window)
        )

    async def _report(self, window: Window, ranges: list[_Finding]) -> None:
        for start, end, why, claim in ranges:
            hit = await self._run(lambda: list(self._windows.batches_at(window, start, end)))  # noqa: B023
            for topic_id, partition, base, records, *_ in hit:
                self._corruption.note(CorruptRange(topic_id, partition, base, base + records, why))
                _log.error(
                    "damaged log: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
                    topic_id,
                    partition,
                    base,
                    base + records,
                    why,
                )
            if not hit and not await self._run(partial(self._is_dead, window, end)):
                # The index was rebuilt without this range, so it cannot name the batches.
                await self._run(partial(self._corruption.record_unindexed, start, claim, why))
                _log.error("damaged log: positions %d to %d hold no batch: %s", start, end, why)


def _scan_next(
    scan: LogScan, pieces: Iterator[tuple[bytes, bytes]]
) -> tuple[list[Event], int] | None:
    """Scan the next few fragments. Return the events and the bytes read, or None at the end."""
    events: list[Event] = []
    size = 0
    for _, (key, value) in zip(range(_PART_PIECES), pieces, strict=False):
        events += scan.feed(key, value)
        size += len(value)
    return (events, size) if size else None
