"""Read history from MinIO, with 50 ms added to each request.

A node uploads random values without the delay, and restarts with an empty cache before each read.
Random values do not compress, so their size stands for the stored bytes. The Kafka consumer is kcat.
Its rate includes its startup, and every run checks the offsets of all partitions.
"""

import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from bench.cloud import minio
from bench.nodes import until
from bench.peers.measure import Invalid
from bench.peers.process import on_core
from bench.runner import Comparison, run_benchmarks
from bench.sustained.delay_proxy import delay_proxy
from bench.sustained.meter import BOTH_CORES, cpu_seconds
from bench.sustained.sprawl_cluster import LARGE_QUOTA, Node
from sprawl._native import encode_batch
from tests.support.kafka.wire import PRODUCE, Wire, error_codes, produce_batches

DELAY_S = 0.05
VALUE_BYTES = 4_000
BATCH_RECORDS = 4
# 4 MB for each of 200 partitions, which is more than five times the cache.
BATCHES = 50_000


@dataclass(frozen=True)
class History:
    """A node with the topic ``t``. ``settings`` apply at its next start."""

    node: Node
    settings: dict[str, str]
    delayed_endpoint: str

    def upload(self) -> None:
        """Move all messages to the bucket."""
        self.node.request("POST", "/store/tiers", {"topic": "t", "tier": "cloud"})
        until(lambda: not self.node.request("GET", "/store")["disk"]["messages"], 600)

    def restart(self) -> None:
        """Restart the node behind the delay."""
        until(lambda: not self.node.metrics()["cloud_waiting_windows"])
        self.node.server.stop()
        self.settings["MINIO_ENDPOINT"] = self.delayed_endpoint
        self.node.start_again()


@contextmanager
def _history(folder: Path, partitions: int) -> Iterator[History]:
    with (
        on_core(*BOTH_CORES),
        minio(cores=BOTH_CORES, wrapper=()) as bucket,
        delay_proxy(urlsplit(bucket["MINIO_ENDPOINT"]).port or 0, DELAY_S) as port,
    ):
        settings = bucket | LARGE_QUOTA
        node = Node(folder / "node", BOTH_CORES, settings, ())
        try:
            node.request("PUT", "/v1/topics/t", {"partitions": partitions})
            yield History(node, settings, f"http://127.0.0.1:{port}")
        finally:
            node.kill()


def _produce(node: Node, order: list[int]) -> None:
    """Append one batch to each partition of ``order``."""

    def batch() -> bytes:
        values = (random.randbytes(VALUE_BYTES) for _ in range(BATCH_RECORDS))
        return encode_batch([(None, value, None, 0) for value in values])

    with Wire(node.kafka_port) as wire:
        for at in range(0, len(order), 50):
            request = produce_batches("t", [(one, batch()) for one in order[at : at + 50]])
            if codes := error_codes(wire.call(PRODUCE, 8, request)):
                raise Invalid(f"Produce failed with {codes}")


def _consume(history: History, count: int, *options: str) -> dict[str, float]:
    history.restart()
    node = history.node
    command = ["kcat", "-Cq", f"-b127.0.0.1:{node.kafka_port}", "-tt", "-o0", f"-c{count}"]
    # librdkafka pauses for a second whenever its queue is full.
    command += ["-Xqueued.max.messages.kbytes=1000000", "-f%p %o\n", *options]
    start_s, cpu_s = time.monotonic(), cpu_seconds([node.server])
    lines = subprocess.check_output(command, timeout=600).splitlines()
    seconds, cpu_s = time.monotonic() - start_s, cpu_seconds([node.server]) - cpu_s
    ends: dict[bytes, int] = {}
    for partition, offset in map(bytes.split, lines):
        if int(offset) != ends.get(partition, 0):
            raise Invalid(f"unexpected offset {int(offset)} in partition {int(partition)}")
        ends[partition] = int(offset) + 1
    if len(lines) != count:
        raise Invalid(f"read {len(lines)} of {count} messages")
    metrics, size = node.metrics(), count * VALUE_BYTES
    return {
        "value": size / seconds / 1e6,
        "cpu_s_per_gb": cpu_s / size * 1e9,
        "fetched_share": metrics["cloud_fetched_bytes_total"] / size,
        "requests": metrics["cloud_requests_total"],
    }


def consumer(folder: Path, *, partitions: int, is_sorted: bool = False) -> dict[str, float]:
    """Read all partitions, and then one. ``is_sorted`` gives the large row groups of a merge."""
    order = list(range(partitions)) * (BATCHES // partitions)
    count = len(order) * BATCH_RECORDS
    with _history(folder, partitions) as history:
        _produce(history.node, sorted(order) if is_sorted else order)
        history.upload()
        sample, single = _consume(history, count), _consume(history, count // partitions, "-p3")
    return sample | {"fetched_share_of_one": single["fetched_share"]}


FIGURES: dict[str, Comparison] = {
    "cloud-partitions": (
        "A Kafka consumer of 200 partitions in the bucket",
        "MB/s",
        {
            "sprawl": partial(consumer, partitions=200),
            "sprawl-sorted": partial(consumer, partitions=200, is_sorted=True),
            "sprawl-six": partial(consumer, partitions=6),
        },
    ),
}

if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.cloud_reads", __doc__, FIGURES, uses_load_generator=False))
