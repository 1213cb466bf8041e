"""Run the load generator, and measure the servers' CPU time and memory while it runs."""

import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

from bench.peers.measure import LOAD, LOAD_CORE, LOAD_S_MAX, SERVER_CORE, Sample, check, run_load
from bench.peers.process import Server, memory_bytes
from bench.sustained import jvm

MIB = 1 << 20
ONE_CORE, BOTH_CORES = (SERVER_CORE,), (SERVER_CORE, LOAD_CORE)
FULL_RUN_S = 30.0
WARMUP_S = 2.0
WARMUP_S_MAX = 600.0
# The share of a core above which the load generator limits the throughput.
SATURATED = 0.9


@dataclass(frozen=True)
class Run:
    """The duration of one sample, and an empty directory that is deleted after it."""

    seconds: float
    directory: Path
    #: The longest time for which a JVM is warmed up.
    warmup_s_max: float = WARMUP_S_MAX

    @property
    def is_full(self) -> bool:
        """Whether the run is long enough for retention to delete data on every system."""
        return self.seconds >= FULL_RUN_S


@dataclass(frozen=True)
class Load:
    """The arguments of a load generator command, without its address and timing."""

    arguments: str
    size: int
    warmup_s: float = WARMUP_S
    first_number: int = 0

    def command(self, addresses: Sequence[str], *extra: object) -> list[str]:
        """Return the command line. ``addresses`` has the leader of each partition."""
        target = ["--addr", addresses[0], "--leaders", ",".join(addresses)]
        options = ["--size", str(self.size), "--deadline", "60", *map(str, extra)]
        return [str(LOAD), *self.arguments.split(), *target, *options]


def cpu_seconds(servers: Sequence[Server]) -> float:
    """Return the CPU time that the servers' process trees have used."""
    return sum(used.user_s + used.system_s for used in (server.cpu() for server in servers))


def anonymous_bytes(servers: Sequence[Server]) -> int:
    """Return the resident memory of the servers' process trees, without the page cache."""
    pids = [pid for server in servers for pid in server.tree()]
    return sum(memory_bytes(pid, "status", ("RssAnon:", "RssShmem:")) for pid in pids)


def usage(count: int, size: int, seconds: float, cpu_s: float, peak_bytes: int) -> Sample:
    """Return the throughput and server costs of ``count`` messages."""
    return {
        "value": count / seconds,
        "mb_per_s": count * size / seconds / 1e6,
        "cpu_us": cpu_s * 1e6 / count,
        "cpu_s_per_gb": cpu_s * 1e9 / (count * size),
        "server_cpu_share": cpu_s / seconds,
        "peak_mib": peak_bytes / MIB,
    }


def measure(run: Run, servers: Sequence[Server], addresses: Sequence[str], load: Load) -> Sample:
    """Run a timed load. Only ``sent`` and ``total`` (acknowledged or read) include the warm-up."""
    warmup_s = load.warmup_s
    command = load.command(
        addresses, "--random", load.first_number, "--warmup", warmup_s, "--duration", run.seconds
    )
    # Otherwise this sample would pay for the previous one's writes and deletions.
    os.sync()
    with ThreadPoolExecutor(1) as pool:
        generator = pool.submit(run_load, command, LOAD_S_MAX + run.seconds)
        end_s = time.monotonic() + warmup_s + run.seconds
        wait([generator], warmup_s)
        cpu_s, peak_bytes = -cpu_seconds(servers), 0
        compilers = jvm.CompilerMeter(jvm.pids_of(servers))
        while not generator.done() and (left_s := end_s - time.monotonic()) > 0:
            peak_bytes = max(peak_bytes, anonymous_bytes(servers))
            wait([generator], min(left_s, 0.5))
        cpu_s += cpu_seconds(servers)
        compilation = compilers.sample()
        report = generator.result()
    check(report | {"total": report["count"]})
    sample = usage(report["count"], load.size, run.seconds, cpu_s, peak_bytes)
    share = report["generator_cpu_s"] / (warmup_s + run.seconds)
    return sample | {
        **compilation,
        **{name: report[name] for name in ("p50_us", "p99_us", "p999_us", "max_us", "total")},
        "sent": load.first_number + report.get("sent", 0),
        "rejected": report.get("refused", 0),
        "generator_cpu_share": share,
        "generator_limited": int(share >= SATURATED),
        "load": f"{load.arguments} --size {load.size}",
    }
