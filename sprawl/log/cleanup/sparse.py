"""Remove or restore entries of a sealed window in bounded steps, without changing its index."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, takewhile

from sprawl._native import reshape_log
from sprawl.errors import Unavailable
from sprawl.limits import SPARSE_STEP_BYTES
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import LogStore, Rewrite

Range = tuple[int, int]
"""The log positions ``[start, end)``, on entry boundaries."""


def steps_of(store: LogStore, window: Window) -> list[Range]:
    """Split a log window into (start, end) ranges that can each be rewritten in one transaction.

    The ranges start at entry boundaries. Raises LogDamaged if a stored fragment is invalid.
    """
    begins = [window.first_lsn]
    for piece in store.pieces(window.first_lsn, window.end_lsn):
        lsn = piece.first_lsn
        if lsn is not None and begins[-1] + SPARSE_STEP_BYTES <= lsn < window.end_lsn:
            begins.append(lsn)
    return list(pairwise((*begins, window.end_lsn)))


def plan_step(
    store: LogStore, step: Range, dead: Sequence[Range], fills: Sequence[tuple[int, bytes]]
) -> tuple[Rewrite, int] | None:
    """Plan a rewrite of range ``step`` that removes the ``dead`` ranges and restores ``fills``.

    ``fills`` are (log position, entry bytes) pairs. Return the rewrite with the change in absent
    bytes, or None if nothing would change. Raises LogDamaged.
    """
    pieces = store.pieces(*step)
    values: Iterator[tuple[bytes, bytes]] = takewhile(
        lambda item: int.from_bytes(item[0], "big") < step[1], store.iter_fragments(step[0])
    )
    made = reshape_log(list(values), step, dead, fills)
    return made and (Rewrite(pieces[0].lsn, pieces[-1].end_lsn, made[0]), made[1])


async def write_step(
    committer: Committer, windows: Windows, rewrite: Rewrite, states: Mapping[bytes, bytes]
) -> None:
    """Commit a planned step under the rewrite lock. Raises Unavailable if the disk is full."""
    windows.has_sparse_rewrites = True
    done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    committer.rewrite(rewrite, states, done.set_result)
    if not await asyncio.shield(done):
        raise Unavailable("not enough disk space to rewrite the window", retry_after_s=1)
