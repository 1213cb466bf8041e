"""Run the rows and save their results."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.builds import required_baseline_build
from bench.network.link import delayed_network
from bench.nodes import node
from bench.peers.measure import Missing
from bench.peers.process import Server, on_core
from bench.peers.systems import ROOT, redis_aof
from bench.runner import Comparison, Sampler, run_benchmarks
from tests.support.ports import free_port

HERE = Path(__file__).parent
PEERS = ROOT / "build/bench-venv"
PYTHON_JOBS = HERE / "python_jobs.py"
CELERY_JOBS = HERE / "celery_jobs.py"
NODE_JOBS = HERE / "node_jobs.mjs"


def run_client(command: list[object], server: Server) -> dict[str, float]:
    """Run a client program, which prints its measurements as JSON."""
    done = subprocess.run(list(map(str, command)), capture_output=True, timeout=120, check=False)
    if done.returncode:
        raise Missing(
            f"{command[1]} failed; has scripts/bench-peers.sh run?\n"
            f"{done.stderr.decode()[-2000:]}\n{server.tail()}"
        )
    sample: dict[str, float] = json.loads(done.stdout)
    return sample


def on_sprawl(command: list[object], folder: Path) -> dict[str, float]:
    with node(folder) as (server, port):
        return run_client([*command, port], server)


def on_redis(command: list[object], folder: Path) -> dict[str, float]:
    binary, port = shutil.which("redis-server"), free_port()
    if binary is None or not PEERS.exists():
        raise Missing("Redis or its clients are not installed; run scripts/bench-peers.sh")
    with Server(redis_aof("always")(binary, folder, port), folder, 0) as server:
        return run_client([*command, port], server)


def python_row(work: str, *arguments: object) -> dict[str, Sampler]:
    return {
        "sprawl": partial(on_sprawl, [sys.executable, PYTHON_JOBS, f"sprawl-{work}", *arguments]),
        "dramatiq": partial(
            on_redis, [PEERS / "bin/python", PYTHON_JOBS, f"dramatiq-{work}", *arguments]
        ),
    }


def celery_row(work: str) -> dict[str, Sampler]:
    return {
        "sprawl": partial(on_sprawl, [sys.executable, CELERY_JOBS, work, "sprawl"]),
        "redis": partial(on_redis, [PEERS / "bin/python", CELERY_JOBS, work, "redis"]),
    }


def celery_worker_on_baseline(folder: Path) -> dict[str, float]:
    build = required_baseline_build()
    with node(folder, binary=build.binary) as (server, port):
        return run_client([build.python, CELERY_JOBS, "worker", "sprawl", port], server)


def with_delay(round_trip_ms: float, take: Sampler, folder: Path) -> dict[str, float]:
    with ExitStack() as stack:
        # The relay shares the server's CPU, because the client's is the bottleneck.
        with on_core(0):
            stack.enter_context(delayed_network(round_trip_ms))
        return take(folder)


def delayed_row(round_trip_ms: float, systems: dict[str, Sampler]) -> dict[str, Sampler]:
    """Return the systems with a network delay, and Sprawl without one."""
    delayed = {name: partial(with_delay, round_trip_ms, take) for name, take in systems.items()}
    return {"sprawl-loopback": systems["sprawl"], **delayed}


def javascript_row(handler_ms: int) -> dict[str, Sampler]:
    return {
        "sprawl": partial(on_sprawl, ["node", NODE_JOBS, "sprawl", handler_ms]),
        "bullmq": partial(on_redis, ["node", NODE_JOBS, "bullmq", handler_ms]),
    }


ROWS: dict[str, Comparison] = {
    "jobs-python-worker": ("plain Python handler", "jobs/s", python_row("worker", "empty")),
    "jobs-python-cpu": ("Python handler with CPU work", "jobs/s", python_row("worker", "cpu")),
    "jobs-enqueue": ("blocking enqueue", "jobs/s", python_row("enqueue")),
    "celery-enqueue": ("Celery delay()", "tasks/s", celery_row("enqueue")),
    "celery-worker": ("Celery prefork worker", "tasks/s", celery_row("worker")),
    "jobs-js-worker": ("JavaScript worker", "jobs/s", javascript_row(0)),
    "jobs-python-2ms": (
        "plain Python handler, 2 ms round trip",
        "jobs/s",
        delayed_row(2, python_row("worker", "empty")),
    ),
    "jobs-python-20ms": (
        "Python handler of 20 ms, 20 ms round trip",
        "jobs/s",
        delayed_row(20, python_row("worker", "sleep")),
    ),
    "jobs-js-20ms": (
        "JavaScript handler of 20 ms, 20 ms round trip",
        "jobs/s",
        delayed_row(20, javascript_row(20)),
    ),
    "celery-worker-2ms": (
        "Celery prefork worker, 2 ms round trip",
        "tasks/s",
        delayed_row(2, celery_row("worker")),
    ),
    "celery-baseline-2ms": (
        "Celery prefork worker, 2 ms round trip, against another build",
        "tasks/s",
        {
            "sprawl": partial(with_delay, 2, celery_row("worker")["sprawl"]),
            "baseline": partial(with_delay, 2, celery_worker_on_baseline),
        },
    ),
}

if __name__ == "__main__":
    TITLE = "the job queue against Dramatiq, BullMQ and Celery on Redis"
    raise SystemExit(run_benchmarks("bench.jobs", TITLE, ROWS, uses_load_generator=False))
