"""Measure one row. Its systems run side by side, and take turns to receive jobs.

A round measures the idle cost of all systems together, and then sends jobs to each in turn. The
order alternates between rounds. ``--idle-seconds`` should be a multiple of the clients' poll
timeouts, which are up to 30 s.

| Metric | Meaning |
|---|---|
| ``cpu_us`` | CPU time of all server processes per job, less their idle cost |
| ``total_cpu_us`` | The same, including the idle cost |
| ``idle_percent``, ``idle_wakeups`` | Share of a core, and wakeups per second, while the workers wait |
| ``p50_us``, ``p99_us`` | Time from the start of a publish to the start of its handler |
| ``syncs``, ``system_calls`` | Per job, on all servers; syncs are ``fsync``, ``fdatasync`` and ``io_submit`` |
| ``python_calls`` | Function calls and coroutine resumptions per job, in the nodes' main processes |

CPU time excludes kernel threads, such as those that complete disk writes. The counts come from a
separate load after the last round, because counting slows a server down. They include idle work,
and are lower on a busy machine, where jobs share commits. System calls are counted with ``perf``,
which usually needs root. Idle rows have counts only with ``--top``, and then per second.
"""

import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.job_cost.client import ClientProgram, Workload, start_client
from bench.job_cost.counters import (
    Usage,
    counting_python_calls,
    counting_system_calls,
    process_cpu_s,
    read_usage,
)
from bench.job_cost.servers import Deployment
from bench.peers.process import Server
from bench.sustained.meter import SATURATED

type Sample = dict[str, float]

_WARMUP_S_MAX = 2.0
_COUNT_S_MAX = 2.0
# A handler returns before its job's ack is stored. This wait includes the last acks in a sample.
_ACK_WAIT_S = 0.1


@dataclass(frozen=True)
class Timing:
    rounds: int = 5
    load_s: float = 5.0
    #: A multiple of each client's poll timeout.
    idle_s: float = 30.0
    #: Lets the work that follows startup end, such as loading the forecast model.
    settle_s: float = 15.0


@dataclass(frozen=True)
class System:
    """How to start a system's servers and its client program, and what the client does."""

    start_servers: Callable[[Path], AbstractContextManager[Deployment]]
    client_command: Callable[[], Sequence[object]]
    workload: Workload


@dataclass(frozen=True)
class _Running:
    servers: Sequence[Server]
    client: ClientProgram


def measure_row(
    systems: Mapping[str, System], metric: str, timing: Timing, folder: Path, top_count: int
) -> dict[str, list[Sample]]:
    """Return a sample per system and round, with ``metric`` as its ``value``."""
    has_jobs = metric != "idle_percent"
    samples: dict[str, list[Sample]] = {name: [] for name in systems}
    with ExitStack() as stack:
        running = {name: _start(stack, one, folder / name) for name, one in systems.items()}
        settled_at_s = time.monotonic() + timing.settle_s
        for name, one in running.items():
            if (workload := systems[name].workload).workers:
                one.client.run_jobs(max(workload.warmup_s, min(timing.load_s, _WARMUP_S_MAX)))
        time.sleep(max(settled_at_s - time.monotonic(), _ACK_WAIT_S))
        for number in range(timing.rounds):
            idle = _measure_idle(running, 0 if metric == "rate" else timing.idle_s)
            for name in list(running)[:: -1 if number % 2 else 1]:
                sample = idle.get(name, {})
                if has_jobs:
                    idle_share = sample.get("idle_percent", 0) / 100
                    sample |= _measure_jobs(running[name], timing.load_s, idle_share)
                samples[name].append({"value": sample[metric], **sample})
        # Counting slows the servers down, so it follows the timed rounds.
        for name, one in running.items():
            # Idle counts take long, and only explain the CPU time.
            if not has_jobs and not top_count:
                break
            seconds = min(timing.load_s, _COUNT_S_MAX) if has_jobs else timing.idle_s
            counts, functions = _count_calls(one, seconds, has_jobs=has_jobs)
            samples[name] = [sample | counts for sample in samples[name]]
            for function, count in functions[:top_count]:
                print(f"{name}: {count:8.2f} {function}", file=sys.stderr)
    return samples


def _start(stack: ExitStack, system: System, folder: Path) -> _Running:
    folder.mkdir()
    command = system.client_command()
    deployment = stack.enter_context(system.start_servers(folder))
    client = stack.enter_context(start_client(command, asdict(system.workload), deployment, folder))
    return _Running(deployment.servers, client)


def _measure_idle(running: Mapping[str, _Running], seconds: float) -> dict[str, Sample]:
    """Measure all systems at once, while their workers wait."""
    if not seconds:
        return {}
    before = {name: read_usage(one.servers) for name, one in running.items()}
    time.sleep(seconds)
    return {
        name: _idle_sample(read_usage(one.servers).since(before[name]))
        for name, one in running.items()
    }


def _idle_sample(used: Usage) -> Sample:
    return {"idle_percent": 100 * used.cpu_s / used.at_s, "idle_wakeups": used.wakeups / used.at_s}


def _measure_jobs(system: _Running, seconds: float, idle_share: float) -> Sample:
    client_pid = system.client.process.pid
    before, client_before_s = read_usage(system.servers), process_cpu_s(client_pid)
    report = system.client.run_jobs(seconds)
    time.sleep(_ACK_WAIT_S)
    used = read_usage(system.servers).since(before)
    client_cpu_s, jobs = process_cpu_s(client_pid) - client_before_s, report["jobs"]
    return {
        "cpu_us": (used.cpu_s - idle_share * used.at_s) / jobs * 1e6,
        "total_cpu_us": used.cpu_s / jobs * 1e6,
        "client_cpu_us": client_cpu_s / jobs * 1e6,
        "p50_us": report["p50_us"],
        "p99_us": report["p99_us"],
        "rate": jobs / report["seconds"],
        "generator_limited": int(client_cpu_s / report["seconds"] >= SATURATED),
    }


def _count_calls(
    system: _Running, seconds: float, *, has_jobs: bool
) -> tuple[Sample, list[tuple[str, float]]]:
    """Return the totals and the calls of each function, per job or else per idle second."""
    with (
        counting_system_calls(system.servers) as totals,
        counting_python_calls(system.servers) as functions,
    ):
        divisor = system.client.run_jobs(seconds)["jobs"] if has_jobs else seconds
        time.sleep(_ACK_WAIT_S if has_jobs else seconds)
    if functions:
        totals["python_calls"] = functions.total()
    return (
        {name: count / divisor for name, count in totals.items()},
        [(name, count / divisor) for name, count in functions.most_common()],
    )
