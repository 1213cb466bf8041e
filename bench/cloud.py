"""``python -m bench.cloud [name …]``: benchmark the cloud tier against a local MinIO.

``cloud-move`` is upload throughput in MB/s of payload. ``cloud-requests`` counts the object
requests needed to read 1,000 messages from the bucket.

``cloud-first-p99`` and ``cloud-read-p99`` compare the p99 of disk publishes during the first upload
or cloud reads with that of the same node without them. ``cloud-read-ceiling`` isolates the cost of
sharing two cores: its reader fetches from MinIO and decodes without the node.

MinIO and the load generator run on core 1. The node and its worker use core 0 for throughput and
both cores for latency. To limit interference, MinIO stores data in memory and the generator sleeps
between messages. Results go to ``perf/results/<date>-<name>.json``.
"""

import http.client
import json
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.disk import batches
from bench.nodes import launch_at
from bench.peers.measure import load_command, run_load
from bench.peers.process import Server, on_core
from bench.peers.systems import ROOT
from bench.runner import Benchmark, run_benchmarks
from sprawl._native import SegmentManifest, encode_batch
from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.layout import MANIFESTS_PREFIX, cluster_prefix
from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.common.native_types import ReadRequest
from sprawl.limits import (
    DISK_PAGE_BYTES,
    WORKER_NICENESS,
)
from sprawl.system.clock import SystemClock
from tests.support.ports import free_port

MIB = 1 << 20
MESSAGE_BYTES = 128
MOVED_MESSAGES = 2_000_000
RATE = 1_000
# Cloud reads per second, of 1,000 messages each.
READS = 100
# The generator's sleep between polls; small compared with the measured latencies.
NAP_US = 50
LATENCY_S = 8.0
DEADLINE_S = 300


@contextmanager
def minio(
    parent: str = "/dev/shm",  # noqa: S108
    *,
    cores: Sequence[int] = (1,),
    wrapper: Sequence[str] = ("nice", "-n", "15"),
) -> Iterator[dict[str, str]]:
    """Start MinIO on ``cores``, with its data under ``parent``, and yield the node settings for it.

    The default ``wrapper`` lowers its priority, so that it delays the load generator less.
    """
    script = str(ROOT / "scripts" / "minio.sh")
    with TemporaryDirectory(prefix="sprawl-minio-", dir=parent) as folder:
        with on_core(*cores):
            command = [*wrapper, script, "start", folder]
            started = subprocess.check_output(command, text=True)
        variables = dict(line.split("=", 1) for line in started.split())
        try:
            yield {
                "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
                "SPRAWL_STORAGE_CLOUD_UPLOAD_RATE": "0",
                "SPRAWL_STORAGE_CLOUD_BUCKET": "bench",
                **{
                    name: variables[name]
                    for name in variables
                    if name.startswith("MINIO_") and name != "MINIO_PID"
                },
            }
        finally:
            subprocess.run([script, "stop", folder], check=True)


@contextmanager
def node(folder: Path, settings: dict[str, str], cores: set[int]) -> Iterator[int]:
    """Start a node pinned to ``cores`` and yield its port."""
    port = free_port()
    launch = launch_at(folder, port, 64 * MIB)
    launch = replace(launch, env={**launch.env, **settings})
    with Server(launch, folder, 0) as server:
        os.sched_setaffinity(server.process.pid, cores)
        for task in Path(f"/proc/{server.process.pid}/task").iterdir():
            os.sched_setaffinity(int(task.name), cores)
        yield port


def send_request(port: int, method: str, path: str, body: object = None) -> dict[str, object]:
    """Send a request and return the JSON response. Exit unless the status is 200."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request(method, path, None if body is None else json.dumps(body))
    response = connection.getresponse()
    data = response.read()
    connection.close()
    if response.status != 200:
        raise SystemExit(f"bench: {method} {path}: {response.status} {data[:300]!r}")
    found = json.loads(data)
    assert isinstance(found, dict)
    return found


def counts(port: int) -> dict[str, int]:
    """Return the message count of each tier."""
    shown = send_request(port, "GET", "/store")
    return {tier: shown[tier]["messages"] for tier in ("memory", "disk", "cloud")}  # type: ignore[index]


def publish_random(port: int, messages: int) -> None:
    """Publish batches of 100 messages that are one-third random, to limit compression."""
    draws, third = random.Random(29), MESSAGE_BYTES // 3

    def body() -> bytes:
        values = (draws.randbytes(third) + b"m" * (MESSAGE_BYTES - third) for _ in range(100))
        return encode_batch([(None, value, None, 0) for value in values])

    # Use more batches than fit in a segment page, so that no page contains duplicates.
    bodies = [body() for _ in range(500)]
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    headers = {"Content-Type": "application/x-sprawl-batch"}
    for number in range(messages // 100):
        request = bodies[number % len(bodies)]
        connection.request("POST", "/v1/topics/t/messages", request, headers)
        response = connection.getresponse()
        data = response.read()
        if response.status != 200:
            raise SystemExit(f"bench: a batch: {response.status} {data[:300]!r}")
    connection.close()


def to_cloud(port: int, messages: int) -> float:
    """Trigger an upload and return the seconds until the cloud tier has ``messages``."""
    began = time.perf_counter()
    send_request(port, "POST", "/store/tiers", {"topic": "t", "tier": "cloud"})
    while counts(port)["cloud"] < messages:
        if time.perf_counter() - began > DEADLINE_S:
            raise SystemExit(f"bench: {counts(port)} after {DEADLINE_S} s")
        time.sleep(0.02)
    return time.perf_counter() - began


def p99(port: int, seconds: float = LATENCY_S) -> float:
    """Return the p99 in ms of open-loop disk publishes at ``RATE`` on 16 connections."""
    words = ["http-post", "--connections", "16", "--rate", str(RATE), "--nap", str(NAP_US)]
    path = ["--path", "/v1/topics/lat/messages"]
    command = load_command([*words, *path], f"127.0.0.1:{port}", seconds)
    report = run_load(command)
    assert not report["errors"], report
    return float(report["p99_us"]) / 1e3


def move(folder: Path) -> dict[str, float]:
    """Measure upload throughput with 64 MiB windows and one core for node and worker."""
    with minio() as settings, node(folder, settings, {0}) as port:
        publish_random(port, MOVED_MESSAGES)
        send_request(port, "POST", "/store/tiers", {"topic": "t", "tier": "disk"})
        while counts(port)["disk"] < MOVED_MESSAGES:
            time.sleep(0.05)
        took = to_cloud(port, MOVED_MESSAGES)
        stored = send_request(port, "GET", "/store")["cloud"]["stored_bytes"]  # type: ignore[index]
    size = MOVED_MESSAGES * MESSAGE_BYTES
    return {
        "value": size / took / 1e6,
        "message_bytes": size,
        "stored_bytes": stored,
        "took_s": took,
    }


def compared(
    port: int, busy: Callable[[threading.Event], None], seconds: float = LATENCY_S
) -> dict[str, float]:
    """Compare publish p99 while ``busy`` runs with the median p99 before and after.

    ``busy`` must run until its event is set.
    """
    p99(port, 2.0)
    before = p99(port, seconds)
    done = threading.Event()

    def behind() -> None:
        # Niceness is per thread on Linux. This thread stands in for a remote client.
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 15)
        busy(done)

    thread = threading.Thread(target=behind)
    thread.start()
    meanwhile = p99(port, seconds)
    done.set()
    thread.join()
    after = p99(port, seconds)
    rest = median([before, after])
    return {"value": meanwhile / rest, "busy_ms": meanwhile, "before_ms": before, "after_ms": after}


def first_p99(folder: Path) -> dict[str, float]:
    """Measure publish p99 during the first upload, which starts the worker process."""
    with minio() as settings:
        with node(folder, settings, {0, 1}) as port:
            batches(port, 100_000)
        with node(folder, settings, {0, 1}) as port:
            found = compared(port, lambda _: float_to_none(to_cloud(port, 100_000)))
    return found


def float_to_none(_: float) -> None:
    """Discard a return value."""


def read_p99(folder: Path) -> dict[str, float]:
    """Measure publish p99 during ``READS`` scattered cloud reads per second."""
    with minio() as settings, node(folder, settings, {0, 1}) as port:
        batches(port, MOVED_MESSAGES)
        to_cloud(port, MOVED_MESSAGES)

        def read(offset: int) -> None:
            path = f"/v1/topics/t/messages?from=offset:{offset}&limit=1000"
            assert len(send_request(port, "GET", path)["messages"]) == 1000  # type: ignore[arg-type]

        return p99_during_reads(port, read)


def read_ceiling(folder: Path) -> dict[str, float]:
    """Measure publish p99 during cloud reads that bypass the node."""
    with minio() as settings, node(folder, settings, {0, 1}) as port:
        batches(port, MOVED_MESSAGES)
        to_cloud(port, MOVED_MESSAGES)
        direct = BucketReader(settings)

        def read(offset: int) -> None:
            # Match the worker process's affinity and priority.
            os.sched_setaffinity(0, {0, 1})
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), WORKER_NICENESS)
            direct.read(offset)

        return p99_during_reads(port, read)


def p99_during_reads(port: int, read: Callable[[int], None]) -> dict[str, float]:
    """Measure publish p99 while calling ``read`` on scattered offsets; median of five runs."""
    counts: list[int] = []

    def busy(done: threading.Event) -> None:
        offset = count = 0
        began = time.perf_counter()
        while not done.wait(max(0, began + count / READS - time.perf_counter())):
            offset = (offset + 777_777) % (MOVED_MESSAGES - 2_000)
            read(offset)
            count += 1
        counts.append(count)

    seconds = 4.0
    pairs = [compared(port, busy, seconds) for _ in range(5)]
    found = {name: median(pair[name] for pair in pairs) for name in pairs[0]}
    return found | {"reads_per_s": median(counts) / seconds}


class BucketReader:
    """Reads from the bucket as a node does: one range request, decode."""

    def __init__(self, settings: dict[str, str]) -> None:
        place = parse_location(
            settings["MINIO_ENDPOINT"],
            bucket=settings["SPRAWL_STORAGE_CLOUD_BUCKET"],
            region="us-east-1",
            access_key=settings["MINIO_ACCESS_KEY"],
            secret_key=settings["MINIO_SECRET_KEY"],
        )
        clock = SystemClock()
        self._store = open_store(place)
        cluster = choose_cluster(self._store, clock, "", place.url)
        self._prefix = cluster_prefix(cluster)
        bucket = Bucket(self._store, cluster, clock)
        self._clock = clock
        self._segments = []
        for info in bucket.objects(MANIFESTS_PREFIX):
            manifest = SegmentManifest(bucket.read(info.key))
            self._segments += [(found, manifest) for found in manifest.partitions]

    def read(self, offset: int) -> None:
        """Read up to 1,000 messages of the largest topic, starting at ``offset``."""
        topic_id = max(self._segments, key=lambda segment: segment[0].records)[0].topic_id
        for (found_id, partition, _, first, last, *_), manifest in self._segments:
            if found_id == topic_id and first <= offset <= last:
                place = manifest.locate(topic_id, partition, offset, 0, 0, 0)
                assert place is not None
                data = self._get(manifest, *place)
                request = ReadRequest(topic_id, partition, offset, 0, last + 1, 1000)
                assert manifest.page(place[0], data, request, DISK_PAGE_BYTES)
                return
        raise AssertionError(f"no segment has offset {offset}")

    def _get(self, manifest: SegmentManifest, start: int, length: int) -> bytes:
        deadline = Deadline(self._clock, DEADLINE_S)
        return self._store.get(self._prefix + manifest.key, deadline, start=start, length=length)


def requests(folder: Path) -> dict[str, float]:
    """Count the object requests for an uncached read of 1,000 messages from one of 20 topics."""
    with minio() as settings, node(folder, settings, {0, 1}) as port:
        for number in range(20):
            batches(port, 50_000, f"t{number}" if number else "t")
        to_cloud(port, 20 * 50_000)
        began = time.perf_counter()
        read = send_request(port, "GET", "/v1/topics/t7/messages?from=offset:20000&limit=1000")
        took = time.perf_counter() - began
        assert len(read["messages"]) == 1000  # type: ignore[arg-type]
        (cloud,) = [
            tier
            for tier in send_request(port, "GET", "/v1/tiers")["tiers"]  # type: ignore[attr-defined]
            if tier["tier"] == "cloud"
        ]
    return {"value": cloud["requests"], "took_ms": took * 1e3}


FIGURES: dict[str, Benchmark] = {
    "cloud-move": ("messages moved from disk to the cloud", "MB/s", move),
    "cloud-first-p99": ("publish p99 during the first upload", "× p99 at rest", first_p99),
    "cloud-read-p99": ("publish p99 during cold reads", "× p99 at rest", read_p99),
    "cloud-read-ceiling": (
        "publish p99 during cloud reads that bypass the node",
        "× p99 at rest",
        read_ceiling,
    ),
    "cloud-requests": ("requests for a cold read of 1,000 messages", "requests", requests),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.cloud", __doc__ or "", FIGURES))
