"""Compare Sprawl with Apache Kafka using Kafka's performance tools: ``python -m bench.kafka``.

Each sample starts a fresh single broker with six partitions. One producer with default settings
(acks=all, idempotent) warms up and then runs for ``--seconds``; its rate is the growth of the high
watermarks. One consumer then reads everything. Sprawl syncs before it acknowledges, and Kafka does
not. Memory is the peak anonymous memory of the broker's processes, which excludes the page cache.
Nothing is pinned to a CPU. A sample can write tens of gigabytes to the temporary directory.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from statistics import median

import psutil

from bench.peers.process import memory_bytes
from sprawl.testing import Node
from tests.support.kafka.apache import TOOLS, apache_kafka, java_command
from tests.support.kafka.wire import LIST_OFFSETS, Wire
from tests.support.ports import free_port

TOPIC, PARTITIONS = "bench", 6
CREATE_TOPICS = 19
# The heap sizes of Kafka's start scripts.
BROKER_JVM = ("-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20")
TOOL_JVM = ("-Xmx512m",)
TARGETS = {"produced/s": "at least 1.0", "consumed/s": "at least 1.0", "peak MiB": "at most 0.5"}


@contextmanager
def start_broker(name: str, directory: Path) -> Iterator[int]:
    """Run a broker and yield its Kafka port."""
    if name == "kafka":
        with apache_kafka(directory, jvm=BROKER_JVM) as broker:
            yield int(broker.address.rpartition(":")[2])
    else:
        with Node(directory, kafkaPort=(port := free_port()), enableAi=True):
            yield port


@contextmanager
def start_tool(name: str, port: int, log: Path, *arguments: object) -> Iterator[subprocess.Popen]:
    common = ("--bootstrap-server", f"127.0.0.1:{port}", "--topic", TOPIC)
    command = java_command(TOOLS[name], *common, *arguments, jvm=TOOL_JVM)
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            yield process
        finally:
            process.kill()


def committed(wire: Wire) -> int:
    partitions = [{"partition_index": at, "timestamp": -1} for at in range(PARTITIONS)]
    request = {"replica_id": -1, "topics": [{"name": TOPIC, "partitions": partitions}]}
    return sum(one.offset for one in wire.call(LIST_OFFSETS, 6, request).topics[0].partitions)


class MemoryMonitor:
    """Samples the broker, which must be the only child process when this is created."""

    def __init__(self) -> None:
        [self._broker] = psutil.Process().children()
        self.peak_bytes = 0

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            time.sleep(1)
            with suppress(OSError):
                tree = (self._broker, *self._broker.children(recursive=True))
                used = sum(
                    memory_bytes(one.pid, "status", ("RssAnon:", "RssShmem:")) for one in tree
                )
                self.peak_bytes = max(self.peak_bytes, used)


def sample(name: str, size: int, seconds: int) -> tuple[float, float, float]:
    """Return one figure for each of ``TARGETS``."""
    with (
        tempfile.TemporaryDirectory() as folder,
        start_broker(name, Path(folder)) as port,
        Wire(port) as wire,
    ):
        memory, log, payload = MemoryMonitor(), Path(folder, "tool.log"), Path(folder, "payload")
        # Generating a random payload for each record would make the tool the bottleneck.
        payload.write_text("x" * size)
        topic = {"name": TOPIC, "num_partitions": PARTITIONS, "replication_factor": 1}
        wire.call(CREATE_TOPICS, 4, {"topics": [topic], "timeout": timedelta(seconds=60)})
        options = ("--num-records", 10**10, "--throughput", -1, "--payload-file", payload)
        with start_tool("producer-perf-test", port, log, *options) as producer:
            while committed(wire) <= 0 and producer.poll() is None:
                memory.run(1)
            memory.run(min(seconds, 10))
            before, started_s = committed(wire), time.monotonic()
            memory.run(seconds)
            count = committed(wire)
            produced = (count - before) / (time.monotonic() - started_s)
            if producer.poll() is not None or "Exception" in log.read_text():
                sys.exit(f"the producer failed:\n{log.read_text()}")
        options = ("--num-records", count, "--timeout", 60_000)
        with start_tool("consumer-perf-test", port, log, *options) as consumer:
            while consumer.poll() is None:
                memory.run(1)
        rows = [line.split(", ") for line in log.read_text().splitlines() if line.count(", ") == 9]
        report = dict(zip(*rows, strict=True)) if len(rows) == 2 else {}
        if int(report.get("data.consumed.in.nMsg", 0)) < count:
            sys.exit(f"the consumer did not read {count} records:\n{log.read_text()}")
        return produced, float(report["fetch.nMsg.sec"]), memory.peak_bytes / 2**20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--sizes", type=int, nargs="+", default=[128, 1024])
    options = parser.parse_args()
    order = ["sprawl", "kafka"]
    for size in options.sizes:
        samples: dict[str, list[tuple[float, ...]]] = {"sprawl": [], "kafka": []}
        for _ in range(options.rounds):
            for name in order:
                samples[name].append(sample(name, size, options.seconds))
            order.reverse()
        for at, (label, target) in enumerate(TARGETS.items()):
            ours, peer = (median(one[at] for one in found) for found in samples.values())
            ratio = f"{ours / peer:.2f}× (target {target}×)"
            print(f"{size} B {label}: sprawl {ours:,.0f}, kafka {peer:,.0f}: {ratio}", flush=True)


if __name__ == "__main__":
    main()
