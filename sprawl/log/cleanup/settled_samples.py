"""Correct the estimated size of a window's settled records, by reading a few of its batches.

The index has only each batch's size, so the estimate assumes that its records are equally large. A
window of large finished jobs and many small waiting ones would never seem worth cleaning.
"""

import time
from bisect import bisect_right
from collections import Counter
from itertools import accumulate
from typing import Final, NamedTuple

from sprawl._native import Engine
from sprawl.errors import LogDamaged
from sprawl.log.cleanup.settled import (
    SettledBatch,
    WindowUsage,
    find_settled_batches,
    shorten_batches,
)
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.payloads import PayloadStore

_SAMPLED_BATCHES: Final = 8
# The pause before a changed window is sampled again. It doubles up to the maximum.
_PAUSE_S_MIN: Final = 1.0
_PAUSE_S_MAX: Final = 60.0


class _Sample(NamedTuple):
    usage: WindowUsage
    excess_bytes: int
    taken_s: float
    pause_s: float


class SettledSamples:
    """The latest sample of each window that needed one. Runs on pool threads, one call at a time."""

    def __init__(self, payloads: PayloadStore, windows: Windows, engine: Engine) -> None:
        self._payloads: Final = payloads
        self._windows: Final = windows
        self._engine: Final = engine
        self._samples: dict[int, _Sample] = {}
        self.batches_read = self.bytes_read = 0

    def excess_bytes(self, window: Window) -> int:
        """Return by how much the last sample shows a window's live bytes to be overestimated."""
        sample = self._samples.get(window.first_lsn)
        return sample.excess_bytes if sample else 0

    def update(self, window: Window, usage: WindowUsage) -> None:
        """Sample a window, unless it is unchanged or was sampled recently."""
        now_s, last = time.monotonic(), self._samples.get(window.first_lsn)
        if last is not None and (last.usage == usage or now_s < last.taken_s + last.pause_s):
            return
        batches = find_settled_batches(self._windows, self._engine, window, only_evicted=False)
        share = self._live_share([one for one in batches if one.size.new_length])
        pause_s = min(2 * last.pause_s, _PAUSE_S_MAX) if last else _PAUSE_S_MIN
        excess_bytes = int(usage.estimated_bytes * max(0, 1 - share))
        first_lsn = min((one.first_lsn for one in self._windows.all[:1]), default=0)
        self._samples = {lsn: it for lsn, it in self._samples.items() if lsn >= first_lsn}
        self._samples[window.first_lsn] = _Sample(usage, excess_bytes, now_s, pause_s)

    def forget(self, window: Window) -> None:
        """Drop the sample of a window that is about to be rewritten."""
        self._samples.pop(window.first_lsn, None)

    def _live_share(self, batches: list[SettledBatch]) -> float:
        """Return the ratio of the real to the estimated live bytes, at evenly spaced bytes."""
        if not (ends := list(accumulate(one.size.new_length for one in batches))):
            return 1
        points = ((at + 0.5) * ends[-1] / _SAMPLED_BATCHES for at in range(_SAMPLED_BATCHES))
        total = 0.0
        for index, count in Counter(bisect_right(ends, point) for point in points).items():
            size = batches[index].size
            self.batches_read += 1
            self.bytes_read += size.length
            try:
                shortened = [*shorten_batches(self._payloads, [batches[index]])]
            except LogDamaged:
                # The scrubber reports it.
                shortened = []
            total += count * (len(shortened[0][1]) if shortened else size.length) / size.new_length
        return total / _SAMPLED_BATCHES
