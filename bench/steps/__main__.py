"""Run the rows and save their results."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

from bench.nodes import node
from bench.peers.measure import Missing
from bench.peers.process import Launch, Server, on_core, returns_200
from bench.peers.systems import ROOT
from bench.runner import Benchmark, Comparison, Sampler, run_benchmarks
from bench.steps.suspended import measure_suspended
from tests.support.ports import free_port
from tests.support.programs.postgresql import run_postgresql

HERE = Path(__file__).parent
PEERS = ROOT / "build/bench-venv"


@contextmanager
def start_sprawl(folder: Path) -> Iterator[str]:
    with node(folder) as (_, port):
        yield f"127.0.0.1:{port}"


@contextmanager
def start_postgresql(_folder: Path) -> Iterator[str]:
    with on_core(0), run_postgresql(fsync="on", wal_level="replica") as database, on_core(1):
        yield database.url


@contextmanager
def start_restate(folder: Path) -> Iterator[str]:
    binary = next(PEERS.glob("js/node_modules/@restatedev/*/bin/restate-server"), None)
    if binary is None:
        raise Missing("Restate is not installed; run scripts/bench-peers.sh")
    ingress, admin = free_port(), free_port()
    settings = {
        "DISABLE_TELEMETRY": "true",
        "LISTEN_MODE": "tcp",
        "BIND_IP": "127.0.0.1",
        "ADVERTISED_HOST": "127.0.0.1",
        "BIND_PORT": free_port(),
        "INGRESS__BIND_PORT": ingress,
        "ADMIN__BIND_PORT": admin,
        # Its default of 24 divides the commits of a single CPU into small ones.
        "DEFAULT_NUM_PARTITIONS": 1,
    }
    variables = {f"RESTATE_{name}": str(value) for name, value in settings.items()}
    is_ready = partial(returns_200, f"http://127.0.0.1:{admin}/health")
    with Server(Launch([str(binary)], is_ready, variables), folder, 0):
        yield f"{ingress},{admin},{free_port()}"


SERVERS: dict[str, Callable[[Path], AbstractContextManager[str]]] = {
    "sprawl": start_sprawl,
    "dbos": start_postgresql,
    "restate": start_restate,
}


def run(system: str, steps_count: int, callers_count: int, folder: Path) -> dict[str, float]:
    """Return what a system's program measures on CPU 1, with its server on CPU 0."""
    python = sys.executable if system == "sprawl" else PEERS / "bin/python"
    with SERVERS[system](folder) as address:
        command = [python, "-m", f"{system}_app", address, str(steps_count), str(callers_count)]
        variables = os.environ | {"PYTHONPATH": str(HERE)}
        done = subprocess.run(
            command, cwd=folder, env=variables, capture_output=True, timeout=300, check=False
        )
    if done.returncode:
        raise Missing(f"has scripts/bench-peers.sh run?\n{done.stderr.decode()[-2000:]}")
    sample: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return sample


def measure_rate(system: str, folder: Path) -> dict[str, float]:
    return {"value": run(system, 10, 100, folder)["jobs_per_s"]}


def measure_step(system: str, steps_count: int, folder: Path) -> dict[str, float]:
    return {"value": run(system, steps_count, 1, folder)["job_s"] / steps_count * 1e3}


def step_row(steps_count: int) -> dict[str, Sampler]:
    return {system: partial(measure_step, system, steps_count) for system in SERVERS}


ROWS: dict[str, Comparison | Benchmark] = {
    "steps-jobs": (
        "jobs of ten empty steps, 100 at once",
        "jobs/s",
        {system: partial(measure_rate, system) for system in SERVERS},
    ),
    "steps-100": ("one step of a job with 100, alone", "ms", step_row(100)),
    "steps-1000": ("one step of a job with 1,000, alone", "ms", step_row(1_000)),
    "steps-suspended": (
        "memory for each of a million suspended jobs",
        "bytes",
        partial(measure_suspended, 1_000_000),
    ),
}

if __name__ == "__main__":
    TITLE = "steps against DBOS on PostgreSQL and Restate"
    raise SystemExit(run_benchmarks("bench.steps", TITLE, ROWS, uses_load_generator=False))
