"""Read the CPU time, wakeups, system calls and Python calls of running servers (Linux only)."""

import json
import os
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from bench.nodes import until
from bench.peers.process import Server

CALL_COUNTER_SETTINGS = {"PYTHONPATH": str(Path(__file__).with_name("call_counter"))}
_ALL_CALLS = "raw_syscalls:sys_enter"
# With O_DSYNC, an asynchronous write is a sync. No row reads from the disk.
_SYNC_CALLS = tuple(f"syscalls:sys_enter_{name}" for name in ("fsync", "fdatasync", "io_submit"))


class Usage(NamedTuple):
    """The totals of some processes at one time. A wakeup is a voluntary context switch."""

    at_s: float
    cpu_s: float
    wakeups: int

    def since(self, before: Usage) -> Usage:
        return Usage(*(now - then for now, then in zip(self, before, strict=True)))


def read_usage(servers: Sequence[Server]) -> Usage:
    """Return the usage of the servers and their child processes, without kernel threads."""
    cpu_s, wakeups = 0.0, 0
    for pid in _pids_of(servers):
        # A process may exit at any time.
        with suppress(OSError):
            cpu_s += process_cpu_s(pid)
            for status in Path(f"/proc/{pid}/task").glob("*/status"):
                wakeups += int(status.read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
    # Keep the time of children that have exited, such as an AOF rewrite or an idle worker.
    cpu_s += sum(server.exited_children_cpu_s() for server in servers)
    return Usage(time.monotonic(), cpu_s, wakeups)


def process_cpu_s(pid: int) -> float:
    """Read a process's CPU clock. The 10 ms ticks of ``/proc`` are too coarse for an idle server."""
    # Python has no clock_getcpuclockid(3). This is the clock id that it returns on Linux.
    return time.clock_gettime(~pid << 3 | 2)


def _pids_of(servers: Sequence[Server]) -> list[int]:
    return [pid for server in servers for pid in server.tree()]


@cache
def can_count_system_calls() -> bool:
    """Return whether perf is installed and may use tracepoints, which usually needs root."""
    if shutil.which("perf") is None:
        return False
    probe = ["perf", "stat", "-e", _ALL_CALLS, "true"]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


@contextmanager
def counting_system_calls(servers: Sequence[Server]) -> Iterator[Counter[str]]:
    """Yield a counter that has ``syncs`` and ``system_calls`` after the block, if perf works."""
    counts: Counter[str] = Counter()
    if not can_count_system_calls():
        yield counts
        return
    events, pids = ",".join([_ALL_CALLS, *_SYNC_CALLS]), ",".join(map(str, _pids_of(servers)))
    # perf counts until its command exits. `cat` echoes once perf is attached, and exits at EOF.
    command = ["perf", "stat", "-x", ",", "-e", events, "-p", pids, "cat"]
    pipe, environment = subprocess.PIPE, os.environ | {"LC_ALL": "C"}
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=environment
    ) as perf:
        assert perf.stdin is not None
        assert perf.stdout is not None
        print(file=perf.stdin, flush=True)
        perf.stdout.readline()
        yield counts
        report = perf.communicate()[1]
    for count, _, event, *_ in (line.split(",") for line in report.splitlines() if "," in line):
        # perf reports "<not counted>" for processes that never ran.
        counts["system_calls" if event == _ALL_CALLS else "syncs"] += (
            int(count) if count.isdigit() else 0
        )


@contextmanager
def counting_python_calls(servers: Sequence[Server]) -> Iterator[Counter[str]]:
    """Yield a counter that has the calls of each function in the nodes after the block."""
    nodes = [one for one in servers if CALL_COUNTER_SETTINGS.items() <= one.launch.env.items()]
    counts: Counter[str] = Counter()
    for node in nodes:
        node.process.send_signal(signal.SIGRTMIN)
    yield counts
    for node in nodes:
        node.process.send_signal(signal.SIGRTMIN)
    for node in nodes:
        until((report := node.log.with_name("python-calls.json")).exists)
        counts.update(json.loads(report.read_text()))
        report.unlink()
