"""Measure the SQS API against ElasticMQ and Sprawl's HTTP API: ``python -m bench.sqs``.

The server and the client have a core each. On 32 connections, the client sends 30,000 messages of
256 bytes, then receives all of them, then deletes them. It repeats that cycle for ``WARMUP_S`` (60)
seconds on ElasticMQ, so that its JVM is warm, and then measures for ``MEASURED_S`` (10).

``sqs-single`` has one message in each request, and ``sqs-batch`` ten. ``value`` is the messages that
complete a cycle per second; ``send``, ``receive`` and ``delete`` are the rates of its phases.

Sprawl syncs each send and delete, and ElasticMQ keeps messages only in memory. ``http`` is the same
queue through the requests that the SQS gateway writes. ``MESSAGES`` sets the size of a cycle.
"""

import json
import os
import subprocess
import sys
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from bench.nodes import launch_at
from bench.peers.measure import Invalid, Missing
from bench.peers.process import Launch, Server, accepts
from bench.results import ROOT
from bench.runner import run_benchmarks
from tests.support.ports import free_port

MESSAGES = int(os.environ.get("MESSAGES", "30000"))
WARMUP_S = float(os.environ.get("WARMUP_S", "60"))
MEASURED_S = float(os.environ.get("MEASURED_S", "10"))
MEMORY_BYTES = 256 * 1024 * 1024


def output_of(*command: object) -> str:
    """Run a program that installs or builds a tool. Raises Missing if it fails."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(done.stderr.strip())
    return done.stdout.strip()


@cache
def load_generator() -> Path:
    """Build the client, and return its path."""
    binary = ROOT / "build/sqs-load"
    output_of("go", "build", "-o", binary, Path(__file__).with_name("load.go"))
    return binary


def run_load(api: str, sqs_port: int, port: int, batch: int, warmup_s: float) -> dict[str, float]:
    """Run the client on a queue that it creates through ``sqs_port``, and return its rates."""
    options = {"api": api, "sqs-port": sqs_port, "port": port, "batch": batch, "messages": MESSAGES}
    options |= {"warmup": f"{warmup_s}s", "duration": f"{MEASURED_S}s"}
    command = [str(load_generator()), *(f"-{name}={value}" for name, value in options.items())]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Invalid(done.stderr.strip())
    rates: dict[str, float] = json.loads(done.stdout)
    return rates


def measure_sprawl(api: str, batch: int, folder: Path) -> dict[str, float]:
    """Measure one node with a disk tier, through either API."""
    http_port, sqs_port = free_port(), free_port()
    launch = launch_at(folder, http_port, MEMORY_BYTES)
    launch = replace(launch, command=[*launch.command, f"-sqsPort={sqs_port}"])
    with Server(launch, folder, 0):
        port = sqs_port if api == "sqs" else http_port
        return run_load(api, sqs_port, port, batch, min(WARMUP_S, 2))


def measure_elasticmq(batch: int, folder: Path) -> dict[str, float]:
    """Measure ElasticMQ with its default storage."""
    jars, port = output_of(ROOT / "scripts/jars.sh", "install", "elasticmq"), free_port()
    settings = {
        "rest-sqs.bind-hostname": "127.0.0.1",
        "rest-sqs.bind-port": port,
        "node-address.port": port,
        "rest-stats.enabled": "false",
    }
    command = ["java", "-Xms2g", "-Xmx2g", *(f"-D{k}={v}" for k, v in settings.items())]
    command += ["-cp", f"{jars}/*", "org.elasticmq.server.Main"]
    with Server(Launch(command, partial(accepts, port)), folder, 0):
        return run_load("sqs", port, port, batch, WARMUP_S)


FIGURES = {
    name: (
        title,
        "messages/s",
        {
            "sprawl": partial(measure_sprawl, "sqs", batch),
            "http": partial(measure_sprawl, "http", batch),
            "elasticmq": partial(measure_elasticmq, batch),
        },
    )
    for name, title, batch in (
        ("sqs-single", "SQS send, receive and delete, one message per request", 1),
        ("sqs-batch", "SQS send, receive and delete, ten messages per request", 10),
    )
}

if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.sqs", __doc__, FIGURES, uses_load_generator=False))
