"""Warm up a JVM, so that its just-in-time compiler does not count as the cost of the workload.

A sample reports the compilers' share of the CPU time as ``compiler_share``. ``bench.results``
withholds the ratios against a system whose share is not below ``COMPILER_SHARE_MAX``.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from bench.peers.measure import Sample
from bench.peers.process import TICK_S, Server
from bench.results import COMPILER_SHARE_MAX

STEP_S = 4.0
# A warm-up ends below the limit, because the share varies from one interval to the next.
WARM_SHARE = 0.6 * COMPILER_SHARE_MAX
# The JVM otherwise ends idle compiler threads, and their CPU time is no longer attributed to them.
FIXED_COMPILER_THREADS = "-XX:-UseDynamicNumberOfCompilerThreads"


def _cpu_seconds(stat: str) -> float:
    return sum(map(int, stat.rpartition(")")[2].split()[11:13])) * TICK_S


def read_cpu_seconds(pid: int) -> tuple[float, float]:
    """Return the CPU time of a process's compiler threads, and of all its threads."""
    compiler_s = 0.0
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with suppress(OSError):
            if "CompilerThre" in (stat := path.read_text()):
                compiler_s += _cpu_seconds(stat)
    return compiler_s, _cpu_seconds(Path(f"/proc/{pid}/stat").read_text())


def pids_of(servers: Iterable[Server]) -> list[int]:
    """Return the id of each server's main process."""
    return [server.process.pid for server in servers]


class CompilerMeter:
    """Measures JIT compilation from its creation on. It is zero in a process without a JVM."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._start = {pid: read_cpu_seconds(pid) for pid in pids}

    def sample(self) -> Sample:
        """Return ``compiler_cpu_s`` and ``compiler_share``."""
        compiler_s = total_s = 0.0
        for pid, (compiler_start_s, total_start_s) in self._start.items():
            compiler_end_s, total_end_s = read_cpu_seconds(pid)
            compiler_s += compiler_end_s - compiler_start_s
            total_s += total_end_s - total_start_s
        share = compiler_s / total_s if total_s else 0.0
        return {"compiler_cpu_s": compiler_s, "compiler_share": share}


def repeat_until_warm(
    pids: Iterable[int],
    step: Callable[[], object],
    seconds_max: float,
    *,
    must_stop: Callable[[], bool] = lambda: False,
) -> None:
    """Call ``step``, which applies load for a few seconds, until the compilers are nearly idle.

    It is called at least once, and not again after ``seconds_max`` or once ``must_stop`` is true.
    """
    pids, end_s = list(pids), time.monotonic() + seconds_max
    while True:
        meter = CompilerMeter(pids)
        step()
        if (
            meter.sample()["compiler_share"] < WARM_SHARE
            or time.monotonic() >= end_s
            or must_stop()
        ):
            return


def first_warm_sample(take: Callable[[], Sample], seconds_max: float) -> Sample:
    """Repeat a measurement until its ``compiler_share`` is below the limit, and return that sample.

    After ``seconds_max``, return the latest sample whatever its share.
    """
    end_s = time.monotonic() + seconds_max
    while True:
        sample = take()
        if sample["compiler_share"] < COMPILER_SHARE_MAX or time.monotonic() >= end_s:
            return sample
