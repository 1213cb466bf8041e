"""Estimate saturation: a node's load as a share of the highest load that its CPU can serve.

Busy time overstates that share. It includes timers, and a lightly loaded node spends most of the rest
on wakeups and small commits, which more load spreads over more requests. The constants are
empirical; ``python -m bench.capacity`` measures their error.

Because of group commit, a node can be 90% busy at a third of its highest rate. The constants were
fitted on one machine. Heavy reads between frequent commits can count as overhead, which understates
saturation. Waiting for a CPU is measured only on Linux, and excludes the time that a hypervisor
steals.
"""

from collections import deque
from statistics import fmean, median
from typing import Final, NamedTuple

from sprawl.predictor.samples import MINUTE

# Up to this much CPU time per commit is overhead. The rest is other work, such as reads.
_COMMIT_OVERHEAD_S: Final = 0.0008
# Larger groups than this save little.
_GROUP_REQUESTS_MAX: Final = 16
# The share of busy time that is never overhead, on an idle and on a constantly busy node.
_IDLE_WORK_SHARE: Final = 0.17
_BUSY_WORK_SHARE: Final = 0.47
# The overhead falls to zero as the process's CPU use approaches this.
_SATURATED_CORES: Final = 0.8
# More CPU use without requests is work, such as a compaction or deliveries to open streams.
_IDLE_CORES_MAX: Final = 0.03
# Below any of these, timers and monitoring requests hide the cost of the load.
_LOAD_CORES_MIN: Final = 0.015
_OPERATIONS_PER_S_MIN: Final = 10
_SATURATION_MIN: Final = 0.02
# This saturation can be extrapolated, however few requests cause it.
SIGNIFICANT_SATURATION: Final = 0.2


class CpuSample(NamedTuple):
    """One second of a node. ``busy`` is from 0 to 1, and includes waiting for a CPU."""

    busy: float
    cores: float
    commits: int
    requests: int


class CpuModel:
    """Converts samples to saturation, and summarizes the last minute."""

    def __init__(self) -> None:
        self._samples: Final[deque[CpuSample]] = deque(maxlen=MINUTE)
        self._saturations: Final[deque[float]] = deque(maxlen=MINUTE)
        self._idle_samples: Final[deque[float]] = deque(maxlen=MINUTE)
        self._idle_cores = 0.0

    def add(self, sample: CpuSample) -> float:
        """Record a sample and return its saturation, from 0 to 1."""
        # An idle node still serves probes.
        if max(sample.commits, sample.requests) <= 1 and sample.cores <= _IDLE_CORES_MAX:
            self._idle_samples.append(sample.cores)
            self._idle_cores = median(self._idle_samples)
        self._samples.append(sample)
        self._saturations.append(_saturation(sample, self._idle_cores))
        return self._saturations[-1]

    @property
    def busy_percent(self) -> float:
        """The mean busy time, which is the upper bound of the saturation."""
        return 100 * fmean([one.busy for one in self._samples] or [0])

    @property
    def is_load_too_light(self) -> bool:
        """Whether the saturation is too small to extrapolate to a limit."""
        saturation = fmean(self._saturations or [0])
        if saturation >= SIGNIFICANT_SATURATION:
            return False
        return (
            saturation < _SATURATION_MIN
            or fmean(one.cores for one in self._samples) - self._idle_cores < _LOAD_CORES_MIN
            or fmean(max(one.commits, one.requests) for one in self._samples)
            < _OPERATIONS_PER_S_MIN
        )


def _saturation(sample: CpuSample, idle_cores: float) -> float:
    if not sample.cores:
        # The process is starved, or others use up its quota.
        return sample.busy
    if (load_cores := sample.cores - idle_cores) <= 0:
        return 0.0
    idle_busy = sample.busy * idle_cores / sample.cores
    busy = (sample.busy - idle_busy) / (1 - idle_busy)
    avoidable_commits = sample.commits - sample.requests / _GROUP_REQUESTS_MAX
    work_share = max(
        1 - _COMMIT_OVERHEAD_S * avoidable_commits / load_cores,
        _IDLE_WORK_SHARE + (_BUSY_WORK_SHARE - _IDLE_WORK_SHARE) * busy,
        load_cores / _SATURATED_CORES,
    )
    return busy * min(work_share, 1)
