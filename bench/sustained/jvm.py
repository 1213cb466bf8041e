"""Warm up a JVM, so that its just-in-time compiler does not count as the cost of the workload."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from bench.peers.measure import Invalid, Sample, check, run_load
from bench.peers.process import TICK_S, Server
from bench.sustained.meter import Load, cpu_seconds

STEP_S = 4.0
STEPS_MAX = 60
# The compiler threads' share of the CPU time, below which a JVM is warm.
WARM_SHARE = 0.05


def compiler_seconds(servers: Sequence[Server]) -> float:
    """Return the CPU time of the servers' compiler threads.

    A thread that exits is no longer counted, so this needs -XX:-UseDynamicNumberOfCompilerThreads.
    """
    ticks = 0
    for server in servers:
        for path in Path(f"/proc/{server.process.pid}/task").glob("*/stat"):
            with suppress(OSError):
                name, _, fields = path.read_text().rpartition(")")
                if "CompilerThre" in name:
                    ticks += sum(map(int, fields.split()[11:13]))
    return ticks * TICK_S


def repeat_until_warm(
    servers: Sequence[Server], step: Callable[[], object], seconds_max: float = math.inf
) -> None:
    """Call ``step``, which applies load for a few seconds, until the compilers are nearly idle.

    It also returns after ``seconds_max``. The caller must then report the compilers' CPU time.
    """
    end_s = time.monotonic() + seconds_max
    for _ in range(STEPS_MAX):
        compiler_s, total_s = compiler_seconds(servers), cpu_seconds(servers)
        step()
        if time.monotonic() >= end_s:
            return
        if compiler_seconds(servers) - compiler_s <= WARM_SHARE * (cpu_seconds(servers) - total_s):
            return
    raise Invalid(f"the JVM was still compiling after {STEPS_MAX} rounds of load")


def warm_up(servers: Sequence[Server], addresses: Sequence[str], load: Load) -> Sample:
    """Run a publish load until the compilers are nearly idle. Return ``sent`` and ``total``."""
    counts = {"sent": 0, "total": 0}

    def publish() -> None:
        options = ("--random", counts["sent"], "--warmup", 0, "--duration", STEP_S)
        report = run_load(load.command(addresses, *options))
        check(report)
        counts.update({name: count + report[name] for name, count in counts.items()})

    repeat_until_warm(servers, publish)
    return counts
