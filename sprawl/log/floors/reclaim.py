"""Free the space of dropped slots by rewriting their windows as sparse fragments.

Every byte that a window's index does not list is dead. Live entries keep their positions, so the
index does not change and each transaction leaves a valid log.
"""

import asyncio
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import Final

from sprawl.errors import LogDamaged, Unavailable
from sprawl.log.cleanup.sparse import Range, plan_step, steps_of, write_step
from sprawl.log.floors.interfaces import Disk
from sprawl.log.index.floors import (
    dead_bytes_key,
    load_reclaimed,
    reclaimed_key,
    windows_with_dead_bytes,
)
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.log_store import LogStore, counter

_log: Final = logging.getLogger("sprawl.log")


def dead_ranges(store: LogStore, windows: Windows, window: Window) -> list[Range]:
    """Return a window's dead ranges, or [] if they are reclaimed. Blocks; raises IndexCorrupted."""
    if store.state_get(dead_bytes_key(window.first_lsn)) is None:
        return []
    live = sorted(entry[4:] for entry in windows.batches_at(window, 0, window.end_lsn))
    # Entries that are missing from a corrupt index would look dead.
    windows.verify_window_index(window)
    starts = [window.first_lsn, *(lsn + length for lsn, length in live)]
    ends = [*(lsn for lsn, _ in live), window.end_lsn]
    return [(start, end) for start, end in zip(starts, ends, strict=True) if start < end]


class SpaceReclaimer:
    """Rewrites the windows that a drop has marked, oldest first."""

    def __init__(self, disk: Disk) -> None:
        self._disk: Final = disk
        self._corrupt: Final[set[Window]] = set()
        self._reclaimed: Final = load_reclaimed(disk.store)

    def freed_bytes(self, window: Window) -> int:
        """Return how many of a window's bytes were cleaned or reclaimed."""
        return max(window.cleaned_bytes, self._reclaimed.get(window.first_lsn, 0))

    async def round(self) -> None:
        """Reclaim all marked windows. Raises Unavailable if the rest must be retried later."""
        disk = self._disk
        if deleted := self._reclaimed.keys() - {window.first_lsn for window in disk.windows.all}:
            await disk.maintenance.put_states({}, list(map(reclaimed_key, deleted)))
            for first_lsn in deleted:
                del self._reclaimed[first_lsn]
        for first_lsn in await disk.pool.run(partial(windows_with_dead_bytes, disk.store)):
            async with disk.windows.entries_lock:
                found = [window for window in disk.windows.all if window.first_lsn == first_lsn]
                if not found or await self._reclaim(found[0]):
                    await disk.maintenance.put_states({}, [dead_bytes_key(first_lsn)])

    async def _reclaim(self, window: Window) -> bool:
        """Rewrite one window. Return False if it is too corrupt for that."""
        if window in self._corrupt:
            return False
        disk = self._disk
        try:
            dead = await disk.index_repair.run(
                partial(dead_ranges, disk.store, disk.windows, window)
            )
            for step in await disk.pool.run(partial(steps_of, disk.store, window)):
                first = bisect_right(dead, step[0], key=itemgetter(1))
                await self._rewrite(window, step, dead[first : bisect_left(dead, step[1:])])
        except LogDamaged as error:
            if window in disk.windows.all:
                _log.warning(
                    "cannot reclaim space in window %d: %s", window.first_lsn, error.detail
                )
                self._corrupt.add(window)
            return False
        size = self._reclaimed[window.first_lsn] = sum(end - start for start, end in dead)
        await disk.maintenance.put_states({reclaimed_key(window.first_lsn): counter(size)})
        return True

    async def _rewrite(self, window: Window, step: Range, dead: Sequence[Range]) -> None:
        """Run one transaction. Unless space is low, then leave the disk to publishes for as long."""
        disk, clock = self._disk, asyncio.get_running_loop().time
        started_s = clock()
        async with disk.windows.rewriting:
            if window not in disk.windows.all or disk.is_backup_running():
                raise Unavailable("the window has changed or is being backed up", retry_after_s=1)
            if planned := await disk.pool.run(partial(plan_step, disk.store, step, dead, ())):
                await write_step(disk.committer, disk.windows, planned[0], {})
        if disk.maintenance.state == "ok":
            await asyncio.sleep(clock() - started_s)
