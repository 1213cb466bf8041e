"""Measure CPU and memory against what this process may use: its cgroup limits, else the host."""

import os
import sys
from typing import Final

import psutil

from sprawl.metrics.cgroups import Cgroups


class Capacity:
    """The CPU and memory available to this process, and how much of each is in use."""

    def __init__(self, cgroups: Cgroups | None = None) -> None:
        self._cgroups: Final = cgroups or Cgroups()
        self._last_quota = self._cgroups.cpu(len(_allowed_cpus()))
        self._quota_cores: float | None = None
        # psutil reports usage since its previous call.
        psutil.cpu_percent(None, percpu=True)

    @property
    def quota_cores(self) -> float | None:
        """The CPU quota that the latest ``cpu_percent`` refers to, or None if it is the host's."""
        return self._quota_cores

    @property
    def cpus_count(self) -> int:
        """The number of CPUs that this process may run on."""
        return len(_allowed_cpus())

    def cpu_cores(self) -> float:
        """Return the number of usable cores, which is fractional under a quota."""
        count = len(_allowed_cpus())
        quota = self._cgroups.cpu(count)
        return quota.cores if quota else count

    def memory_bytes(self) -> int:
        """Return the amount of usable memory."""
        total: int = psutil.virtual_memory().total
        limit = self._cgroups.memory(total)
        return limit.limit_bytes if limit else total

    def has_memory_limit(self) -> bool:
        """Return True if ``memory_ratio`` refers to a limit rather than to the whole host."""
        return self._cgroups.memory(psutil.virtual_memory().total) is not None

    def cpu_percent(self, elapsed_s: float) -> float:
        """Return the CPU usage, 0 to 100, over the ``elapsed_s`` since the previous call."""
        allowed = _allowed_cpus()
        per_cpu = psutil.cpu_percent(None, percpu=True)
        last, quota = self._last_quota, self._cgroups.cpu(len(allowed))
        self._last_quota = quota
        self._quota_cores = quota.cores if last and quota else None
        if last and quota:
            percent = 100 * (quota.used_s - last.used_s) / (quota.cores * elapsed_s)
        else:
            # A virtualized /proc/stat renumbers the CPUs, so the affinity may match none of them.
            usable = [busy for cpu, busy in enumerate(per_cpu) if cpu in allowed] or per_cpu
            percent = sum(usable) / len(usable)
        return round(min(max(percent, 0.0), 100.0), 1)

    def memory_ratio(self) -> float:
        """Return the memory usage, 0 to 1, without reclaimable page cache."""
        host = psutil.virtual_memory()
        limit = self._cgroups.memory(host.total)
        return min(limit.used_bytes / limit.limit_bytes, 1.0) if limit else host.percent / 100


def _allowed_cpus() -> set[int]:
    """Return the CPUs that the affinity mask, and with it any cpuset, allows."""
    if sys.platform == "linux":
        return os.sched_getaffinity(0)
    return set(range(os.cpu_count() or 1))
