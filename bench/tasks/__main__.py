"""Run the rows and save their results."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from bench.nodes import node
from bench.peers.measure import Missing
from bench.peers.process import Launch, Server
from bench.peers.systems import ROOT, redis_aof
from bench.runner import Comparison, Sampler, run_benchmarks
from tests.support.ports import free_port

HERE = Path(__file__).parent
PEERS_PYTHON = ROOT / "build/bench-venv/bin/python"
WARMUP_S = 0.5
MEASURED_S = 3.0


@dataclass(frozen=True)
class System:
    """A worker with one process that runs tasks.

    Attributes:
        name: The prefix of its application's module.
        arguments: Python's arguments that start the worker, with ``{}`` for the concurrency.
        backlog: The tasks to enqueue. A run ends early if they have nearly all finished.
    """

    name: str
    arguments: str
    backlog: int
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def python(self) -> str:
        return sys.executable if self.name == "sprawl" else str(PEERS_PYTHON)


SPRAWL = System("sprawl", "-m sprawl.tasks sprawl_app:app --concurrency {}", 60_000)
CLIENT_WORKER = replace(SPRAWL, arguments="-m sprawl_app worker {}")
DRAMATIQ = System("dramatiq", "-m dramatiq dramatiq_app --processes 1 --threads {}", 8_000)
TASKIQ = System(
    "taskiq",
    "-m taskiq worker taskiq_app:broker --workers 1 --max-async-tasks {} --log-level WARNING",
    10_000,
)
_CELERY = "-m celery -A celery_app worker --without-gossip --without-mingle --without-heartbeat"
CELERY = System("celery", _CELERY + " --concurrency 1 --prefetch-multiplier {}", 3_000)
CELERY_THREADS = replace(CELERY, arguments=_CELERY + " --pool threads --concurrency {}")


class Run:
    """The broker of one sample, and the programs that use it."""

    def __init__(self, system: System, folder: Path, broker: Server, port: int) -> None:
        self.system, self.broker, self.port = system, broker, port
        self.folder = folder / "worker"
        self.folder.mkdir()
        (self.folder / "count").write_bytes(bytes(8))
        self.variables = {"PYTHONPATH": str(HERE), "BENCH_PORT": str(port), **system.variables}

    def client(self, *arguments: object) -> bytes:
        """Run the application as a client, and return its output."""
        command = [self.system.python, "-m", f"{self.system.name}_app", *map(str, arguments)]
        variables = os.environ | self.variables
        done = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, timeout=120, check=False
        )
        if done.returncode:
            raise Missing(f"has scripts/bench-peers.sh run?\n{done.stderr.decode()[-2000:]}")
        return done.stdout

    def fill(self, task: str) -> None:
        """Enqueue the backlog. That is not measured, so Redis does not sync meanwhile."""
        self._set_fsync("no")
        self.client("fill", task, self.system.backlog)
        self._set_fsync("always")

    def _set_fsync(self, policy: str) -> None:
        if self.system.name != "sprawl":
            command = ["redis-cli", "-p", str(self.port), "config", "set", "appendfsync", policy]
            assert subprocess.check_output(command).strip() == b"OK"

    def count(self) -> int:
        """Return the number of tasks that have finished."""
        return int.from_bytes((self.folder / "count").read_bytes(), sys.byteorder)

    @contextmanager
    def worker(self, concurrency: int) -> Iterator[Server]:
        """Start the worker on CPU 1, and wait until it has finished a task."""
        command = [self.system.python, *self.system.arguments.format(concurrency).split()]
        worker = Server(Launch(command, lambda: self.count() > 0, self.variables), self.folder, 1)
        try:
            yield worker
        finally:
            worker.kill()


@contextmanager
def start_broker(system: System, folder: Path) -> Iterator[Run]:
    """Start a node with its disk tier, or Redis with ``appendfsync always``, on CPU 0."""
    if system.name == "sprawl":
        with node(folder) as (server, port):
            yield Run(system, folder, server, port)
        return
    binary, port = shutil.which("redis-server"), free_port()
    if binary is None or not PEERS_PYTHON.exists():
        raise Missing("Redis or its clients are not installed; run scripts/bench-peers.sh")
    with Server(redis_aof("always")(binary, folder, port), folder, 0) as server:
        yield Run(system, folder, server, port)


def measure_rate(system: System, task: str, concurrency: int, folder: Path) -> dict[str, float]:
    """Return the tasks per second on a backlog, and the CPU time of each in the worker and broker."""
    with start_broker(system, folder) as run:
        run.fill(task)
        with run.worker(concurrency) as worker:

            def read_cpu_s() -> list[float]:
                return [cpu.user_s + cpu.system_s for cpu in (worker.cpu(), run.broker.cpu())]

            time.sleep(WARMUP_S)
            before_s, first, began_s = read_cpu_s(), run.count(), time.monotonic()
            while time.monotonic() < began_s + MEASURED_S and run.count() < 0.9 * system.backlog:
                time.sleep(0.02)
            last, elapsed_s, after_s = run.count(), time.monotonic() - began_s, read_cpu_s()
    if not first < last < system.backlog:
        raise Missing(f"{system.name} went from {first} to {last} of {system.backlog} tasks")
    count = last - first
    worker_us, broker_us = ((b - a) / count * 1e6 for a, b in zip(before_s, after_s, strict=True))
    return {"value": count / elapsed_s, "cpu_us": worker_us, "broker_cpu_us": broker_us}


def measure_round_trip(system: System, folder: Path) -> dict[str, float]:
    """Return the median time from an enqueue to its result, in milliseconds."""
    variables = system.variables | {"BENCH_RESULTS": "1"}
    with start_broker(replace(system, backlog=1, variables=variables), folder) as run:
        run.fill("empty")
        with run.worker(8):
            sample: dict[str, float] = json.loads(run.client("call"))
    return sample


def rate_row(task: str, concurrency: int, celery: System) -> dict[str, Sampler]:
    return {
        "sprawl": partial(measure_rate, SPRAWL, task, concurrency),
        "sprawl-async": partial(measure_rate, SPRAWL, f"{task}_async", concurrency),
    } | {
        peer.name: partial(measure_rate, peer, task, concurrency)
        for peer in (DRAMATIQ, TASKIQ, celery)
    }


# An idle Dramatiq worker polls with a backoff of up to this many milliseconds, by default 1,000.
POLLING_DRAMATIQ = replace(DRAMATIQ, variables={"dramatiq_worker_timeout": "1"})

ROWS: dict[str, Comparison] = {
    "tasks-empty": (
        "empty tasks, 8 at once",
        "tasks/s",
        rate_row("empty", 8, CELERY)
        | {"client-worker": partial(measure_rate, CLIENT_WORKER, "empty", 8)},
    ),
    "tasks-empty-100": ("empty tasks, 100 at once", "tasks/s", rate_row("empty", 100, CELERY)),
    "tasks-wait": (
        "tasks that wait 20 ms, 500 at once",
        "tasks/s",
        rate_row("wait", 500, CELERY_THREADS),
    ),
    "tasks-result": (
        "enqueue to result on an idle queue",
        "ms",
        {
            system.name: partial(measure_round_trip, system)
            for system in (SPRAWL, POLLING_DRAMATIQ, TASKIQ, CELERY)
        },
    ),
}

if __name__ == "__main__":
    TITLE = "tasks against Dramatiq, Taskiq and Celery on Redis"
    raise SystemExit(run_benchmarks("bench.tasks", TITLE, ROWS, uses_load_generator=False))
