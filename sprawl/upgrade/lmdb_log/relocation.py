"""Move the payloads of an imported log from the adopted file to ordinary log files.

Each step is an ordinary rewrite, so a crash loses at most that step. The log store punches out the
pages that a step leaves, and unlinks the adopted file with its last extent.

There is no progress record: the remaining work is the set of extents that still refer to that file.
If its pages cannot be punched out, the move waits until a second copy of the remaining payloads
fits.
"""

import asyncio
import logging
import shutil
from functools import partial
from typing import Final

from sprawl import background
from sprawl.errors import DiskFull, Unavailable
from sprawl.limits import MIB, WINDOW_BYTES
from sprawl.log.cleanup.reclaim import commit_rewrite
from sprawl.log.open_log import OpenLog
from sprawl.log.store.files.layout import ADOPTED_FILE_NUMBER, PAGE_BYTES
from sprawl.log.store.filesystem import translating_errors
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Rewrite

_log: Final = logging.getLogger("sprawl.upgrade")
_PROGRESS_INTERVAL_S: Final = 30
_RETRY_S: Final = 5
_STEP_BYTES_MIN: Final = MIB // 4
# A step takes at most this part of the free space, so that publishes can continue.
_FREE_SPACE_DIVISOR: Final = 4


async def relocate_payloads(log: OpenLog) -> None:
    """Empty the adopted file, if there is one. Uses the disk at most half of the time."""
    store, clock = log.store, asyncio.get_running_loop().time
    if not (total_bytes := remaining_bytes(store)):
        return
    path = store.files.space.path(ADOPTED_FILE_NUMBER)
    _log.info("Moving %.1f MiB of imported payloads out of %s", total_bytes / MIB, path)
    began_s = reported_s = clock()

    async def move() -> background.Done | None:
        nonlocal reported_s
        if not remaining_bytes(store):
            return background.DONE
        step_began_s = clock()
        await _run_step(log)
        if clock() >= reported_s + _PROGRESS_INTERVAL_S:
            reported_s = clock()
            moved_bytes = total_bytes - remaining_bytes(store)
            _log.info(
                "Moved %.1f of %.1f MiB of imported payloads", moved_bytes / MIB, total_bytes / MIB
            )
        await asyncio.sleep(clock() - step_began_s)
        return None

    await background.repeat("log.relocate", move, retry_s=_RETRY_S)
    _log.info("Moved all imported payloads in %.1f s, and deleted %s", clock() - began_s, path)


def remaining_bytes(store: LogStore) -> int:
    """Return the size of the payloads in the adopted file. Does not block."""
    return store.files.space.usage.extent_bytes(ADOPTED_FILE_NUMBER)


def stage_step(store: LogStore, bytes_max: int = WINDOW_BYTES) -> Rewrite | None:
    """Copy the oldest payloads of the adopted file to a new file. Raises DiskFull or LogDamaged."""
    if not remaining_bytes(store):
        return None
    with translating_errors(f"inspecting {store.path}"):
        free_bytes = shutil.disk_usage(store.path).free
        if not _can_punch_holes(store):
            free_bytes -= remaining_bytes(store)
            if free_bytes < _FREE_SPACE_DIVISOR * _STEP_BYTES_MIN:
                raise DiskFull(
                    f"the old file in {store.path} cannot shrink, and there is no space for a "
                    "second copy of its payloads"
                )
    if (step_bytes := free_bytes // _FREE_SPACE_DIVISOR) < _STEP_BYTES_MIN:
        raise DiskFull(f"no space left under {store.path}")
    step = store.payloads.first_adopted_range(min(step_bytes, bytes_max))
    return step and store.payloads.stage_relocation(step)


async def _run_step(log: OpenLog) -> None:
    async with log.windows.entries_lock, log.windows.rewriting:
        if (rewrite := await log.pool.run(partial(stage_step, log.store))) is not None:
            await commit_rewrite(log, rewrite, {})
        elif remaining_bytes(log.store):
            raise Unavailable("the extents of some payloads are corrupt")
    await log.pool.run(log.store.return_reclaimable_space)


def _can_punch_holes(store: LogStore) -> bool:
    """Find out by punching the adopted file's first page, which held only LMDB's metadata."""
    space = store.files.space
    # This raises if the file is missing, so that its payloads are not stored as lost.
    if space.path(ADOPTED_FILE_NUMBER).stat().st_nlink > 1:
        return False
    try:
        space.descriptors.punch_holes(ADOPTED_FILE_NUMBER, [(0, PAGE_BYTES)])
    except OSError:
        return False
    return True
