"""Compare ``sprawlctl mirror run`` with MirrorMaker 2: ``python -m bench.mirror``.

Each copier moves a backlog of uncompressed random text in six partitions from Apache Kafka to one
node with default settings. All processes share the machine's cores. The first fifth of the records
is a warm-up, so the rate and the CPU times exclude startup. Memory is the copier's peak RSS.

MirrorMaker uses the manual's recipe and the JVM options of ``connect-mirror-maker.sh``. Its tuned
variant has two tasks and large batches. ``--scale`` multiplies the number of records.

Needs kcat, and ``scripts/jars.sh install`` for ``kafka`` and ``mirror-maker``.
"""

import argparse
import base64
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import httpx
import psutil

from bench.peers.measure import Invalid
from bench.peers.systems import ROOT
from bench.runner import Comparison, run_benchmarks
from sprawl.testing import Node
from tests.support.kafka.apache import apache_kafka, mirror_maker_command
from tests.support.kafka.brokers import create_topic
from tests.support.kafka.nodes import address, kafka_node
from tests.support.programs.child_process import Program
from tests.support.programs.shell import blocks_of

TITLE = "Copying a backlog from Kafka"
CORES = os.sched_getaffinity(0)
PARTITIONS = 6
BLOCK_RECORDS = 10_000
TIMEOUT_S = 900
JVM = (
    *("-Xms256M", "-Xmx2G", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"),
    *("-XX:InitiatingHeapOccupancyPercent=35", "-XX:MaxInlineLevel=15"),
)
TUNING = "tasks.max = 2\nnew.producer.batch.size = 524288\nnew.producer.linger.ms = 50\n"

Command = Callable[[Path, str, Node], list[str]]


def sprawlctl(folder: Path, source: str, node: Node) -> list[str]:
    return [
        sys.executable,
        "-m",
        "sprawl.cli.ctl",
        "mirror",
        "run",
        "--source",
        source,
        "-n",
        node.url,
    ]


def mirror_maker(folder: Path, source: str, node: Node, tuning: str = "") -> list[str]:
    recipe = blocks_of((ROOT / "docs/reference/kafka-ecosystem.md").read_text(), "properties")[0]
    recipe = recipe.replace("kafka:9092", source).replace("sprawl:9092", address(node))
    (path := folder / "mm2.properties").write_text(recipe + tuning)
    return mirror_maker_command(path, JVM)


def fill(folder: Path, source: str, size: int, blocks_count: int) -> int:
    """Produce the same blocks of records to each partition, and return the number of records."""
    lines = (base64.b64encode(random.randbytes(size))[:size] + b"\n" for _ in range(BLOCK_RECORDS))
    (path := folder / "records").write_bytes(b"".join(lines) * blocks_count)
    create_topic(source, "orders", PARTITIONS)
    kcat = ["kcat", "-b", source, "-P", "-t", "orders", "-Xenable.idempotence=true"]
    for partition in range(PARTITIONS):
        subprocess.run([*kcat, "-p", str(partition), "-l", path], check=True)
    path.unlink()
    os.sync()
    return PARTITIONS * blocks_count * BLOCK_RECORDS


def cpu_s(process: psutil.Process) -> float:
    return sum(sum(one.cpu_times()[:2]) for one in (process, *process.children(recursive=True)))


def measure(command: Command, size: int, blocks_count: int, folder: Path) -> dict[str, float]:
    os.sched_setaffinity(0, CORES)
    with apache_kafka(folder / "kafka") as kafka, kafka_node(folder / "node") as node:
        (server,) = (one for one in psutil.Process().children() if one.pid != kafka.pid)
        total = fill(folder, kafka.address, size, blocks_count)
        started_s = time.monotonic()
        with Program(*command(folder, kafka.address, node)) as program, httpx.Client() as http:
            copier = psutil.Process(program.process.pid)

            def wait_for(wanted: int) -> tuple[float, ...]:
                count = 0
                while count < wanted:
                    time.sleep(0.05)
                    if program.process.poll() or time.monotonic() > started_s + TIMEOUT_S:
                        raise Invalid(f"the copy stopped after {count} records")
                    topic = http.get(f"{node.url}/v1/topics/orders", timeout=60).json()
                    count = topic.get("messages", 0)
                return count, time.monotonic(), cpu_s(copier), cpu_s(server)

            first, last = wait_for(total // 5), wait_for(total)
            status = Path(f"/proc/{copier.pid}/status").read_text()
    if not first[0] < last[0] == total:
        raise Invalid(f"measured records {first[0]} to {last[0]} of {total}")
    count, elapsed_s, copier_s, node_s = (b - a for a, b in zip(first, last, strict=True))
    return {
        "value": round(count / elapsed_s),
        "copier_cpu_us": round(copier_s / count * 1e6, 2),
        "node_cpu_us": round(node_s / count * 1e6, 2),
        "memory_mib": int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) // 1024,
        "total_s": round(last[1] - started_s, 1),
        "records": total,
    }


def figures(scale: float = 1) -> dict[str, Comparison]:
    commands: dict[str, Command] = {
        "sprawl": sprawlctl,
        "mirror-maker": mirror_maker,
        "mirror-maker-tuned": partial(mirror_maker, tuning=TUNING),
    }
    return {
        f"mirror-{size}": (
            f"{TITLE}, {size}-byte records",
            "msg/s",
            {
                name: partial(measure, command, size, max(1, round(blocks_count * scale)))
                for name, command in commands.items()
            },
        )
        for size, blocks_count in ((100, 100), (1024, 25))
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--scale", type=float, default=1)
    options, words = parser.parse_known_args()
    rows = figures(options.scale)
    sys.exit(run_benchmarks("bench.mirror", TITLE, rows, words, uses_load_generator=False))
