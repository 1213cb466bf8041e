"""Estimate saturation: a node's load as a share of the highest load that its CPU can serve.

Utilization overstates that share. A lightly loaded node spends most of its CPU time on the fixed
cost of each group commit, which more load spreads over more requests. The model measures that cost
and subtracts the part that larger groups would save.
"""

import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from itertools import accumulate, chain, pairwise
from statistics import fmean
from typing import Final, NamedTuple

# Each second, this many consecutive commits are timed. A fit uses the latest runs.
_RUN_COMMITS: Final = 32
_RUNS_COUNT: Final = 30
_COMMITS_MIN: Final = 32
# Clients have a limited number of requests in flight, so groups are not expected to grow further.
_GROUP_REQUESTS_MAX: Final = 32
# CPU time beyond this between two commits is other work, such as reads.
_FIXED_COST_S_MAX: Final = 0.001


class Commit(NamedTuple):
    """The size of a commit, and the process's CPU time since the previous one."""

    size_bytes: int
    cpu_s: float


class FixedCost(NamedTuple):
    """The CPU time of a commit that does not depend on its size, and the share of all CPU time."""

    cpu_s: float = 0.0
    share: float = 0.0

    def saturation(self, utilization: float, cpu_s: float, commits: int, requests: int) -> float:
        """Convert the utilization of an interval with the given totals to saturation."""
        saved_s = self.cpu_s * max(commits - requests / _GROUP_REQUESTS_MAX, 0)
        return utilization * (1 - min(saved_s / cpu_s, self.share)) if cpu_s > 0 else utilization


class CommitSampler:
    """Times short runs of commits. ``observe`` is ``Committer.observe_commits``."""

    def __init__(self, observe: Callable[[Callable[[int], bool]], None]) -> None:
        self._observe: Final = observe
        self._runs: Final[deque[list[Commit]]] = deque(maxlen=_RUNS_COUNT)
        self._readings: list[tuple[int, float]] = []

    def start_run(self) -> None:
        """End the current run and start another."""
        self._runs.append([Commit(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(self._readings)])
        self._readings = []
        self._observe(self._record)

    def commits(self) -> list[Commit]:
        """Return the commits of the latest runs."""
        return list(chain.from_iterable(self._runs))

    def _record(self, end_lsn: int) -> bool:
        self._readings.append((end_lsn, time.process_time()))
        return len(self._readings) <= _RUN_COMMITS


def fit_fixed_cost(commits: Sequence[Commit]) -> tuple[FixedCost, FixedCost]:
    """Return the estimated fixed cost and its upper bound. Both are zero with too few commits."""
    costs_s = sorted(one.cpu_s for one in commits)
    if len(commits) < _COMMITS_MIN or (mean_s := fmean(costs_s)) <= 0:
        return FixedCost(), FixedCost()
    highest_s = min(costs_s[len(costs_s) // 2], mean_s, _FIXED_COST_S_MAX)
    fixed_s = 0.0
    if (slope := _cost_per_byte_s(commits)) is not None:
        intercept_s = mean_s - slope * fmean([one.size_bytes for one in commits])
        # Pulls and acks write few bytes, so the intercept includes them. Cheap commits bound it.
        fixed_s = max(min(intercept_s, costs_s[len(costs_s) // 4], highest_s), 0.0)
    return FixedCost(fixed_s, fixed_s / mean_s), FixedCost(highest_s, highest_s / mean_s)


def _cost_per_byte_s(commits: Sequence[Commit]) -> float | None:
    """Return the weighted Theil-Sen slope, which ignores outliers, or None if all sizes are equal."""
    pairs = zip(commits, commits[len(commits) // 2 :], strict=False)
    slopes = sorted(
        ((b.cpu_s - a.cpu_s) / difference, abs(difference))
        for a, b in pairs
        if (difference := b.size_bytes - a.size_bytes)
    )
    weights = list(accumulate(weight for _, weight in slopes))
    return slopes[bisect_left(weights, weights[-1] / 2)][0] if slopes else None
