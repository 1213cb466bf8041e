"""Publish through a small disk tier into a bucket, and read the backlog from the bucket."""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from urllib.parse import urlsplit

from bench.cloud import DEADLINE_S, minio
from bench.peers.measure import Invalid, Sample, check, run_load
from bench.sustained import kafka_tools
from bench.sustained.checks import check_count
from bench.sustained.delay_proxy import delay_proxy
from bench.sustained.meter import (
    BOTH_CORES,
    MIB,
    Load,
    Run,
    anonymous_bytes,
    cpu_seconds,
    measure,
    usage,
)
from bench.sustained.sprawl_cluster import LARGE_QUOTA, Node, SprawlCluster, start_sprawl
from bench.sustained.topic import LATEST, NAME, PARTITIONS, Topic

DISK_LIMIT_BYTES = 1024 * MIB
SMALL_DISK = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(DISK_LIMIT_BYTES)}
# Long enough to fill the disk, so that the measured time is a steady state.
WARMUP_S = 4.0
VERIFIED_BYTES = 512 * MIB
# The size of the upload whose CPU time is measured, per second of the run.
UPLOAD_BYTES_PER_S = 64 * MIB
TOOL_RECORDS_COUNT = 3_000_000


def _directory_bucket(run: Run) -> dict[str, str]:
    endpoint = f"file://{run.directory}/bucket"
    return {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "SPRAWL_S3_ENDPOINT": endpoint}


@contextmanager
def _start(run: Run, settings: Mapping[str, str]) -> Iterator[tuple[SprawlCluster, Topic]]:
    with start_sprawl(run.directory, 1, BOTH_CORES, settings) as cluster:
        yield cluster, cluster.create_topic(partitions=PARTITIONS, durability="disk")


def _upload_everything(node: Node) -> None:
    node.request("POST", "/store/tiers", {"topic": NAME, "tier": "cloud"})
    deadline_s = time.monotonic() + DEADLINE_S
    while node.metrics()["cloud_waiting_windows"]:
        if time.monotonic() > deadline_s:
            raise Invalid(f"the upload did not finish within {DEADLINE_S} s")
        # Each scrape costs the node CPU time that would count towards the upload.
        time.sleep(0.5)


def _verify_oldest(topic: Topic, size: int, sent: int) -> int:
    """Read and verify the start of each partition, which is in the bucket. Return the count."""
    ends = [min(end, VERIFIED_BYTES // size // PARTITIONS) for end in topic.offsets(LATEST)]
    ranges = f"--starts {','.join('0' for _ in ends)} --ends {','.join(map(str, ends))}"
    load = Load(f"kafka-fetch {ranges} --messages {sent}", size)
    if (count := run_load(load.command(topic.addresses))["total"]) != sum(ends):
        raise Invalid(f"read back {count} of {sum(ends)} messages")
    return sum(ends)


def _tier_stats(run: Run, node: Node) -> Sample:
    """Require that a full run wrote three times the disk limit, and return the tier's metrics."""
    metrics = node.metrics()
    multiple = metrics["message_bytes_total"] / DISK_LIMIT_BYTES
    if run.is_full and multiple < 3:
        raise Invalid(f"only {multiple:.1f} times the disk limit was published")
    throttled_s = metrics["cloud_throttled_milliseconds_total"] / 1e3
    return {"disk_limits": multiple, "throttled_s": throttled_s}


def _publish(run: Run, cluster: SprawlCluster, topic: Topic, load: Load) -> Sample:
    sample = measure(run, cluster.servers, topic.addresses, replace(load, warmup_s=WARMUP_S))
    check_count(sum(topic.offsets(LATEST)), sample["total"])
    return sample | _tier_stats(run, cluster.nodes[0])


def to_directory(run: Run, *, load: Load) -> Sample:
    """Publish to a node that uploads to a directory on the same disk."""
    with _start(run, SMALL_DISK | _directory_bucket(run)) as (cluster, topic):
        sample = _publish(run, cluster, topic, load)
        return sample | {"verified": _verify_oldest(topic, load.size, sample["sent"])}


def producer_tool(run: Run, *, has_cloud: bool) -> Sample:
    """Run Kafka's producer tool with random text, which compresses only by entropy coding."""
    settings = SMALL_DISK | _directory_bucket(run) if has_cloud else LARGE_QUOTA
    with _start(run, settings) as (cluster, topic):
        options = kafka_tools.LARGE_BATCHES
        kafka_tools.warm_up(run, cluster.servers, topic, options)
        sample = kafka_tools.produce(run, cluster.servers, topic, TOOL_RECORDS_COUNT, options)
        return sample | (_tier_stats(run, cluster.nodes[0]) if has_cloud else {})


def upload_cpu(run: Run, *, load: Load) -> dict[str, Sample]:
    """Return the samples ``accept`` and ``upload``: the same data published, and then uploaded."""
    count = int(run.seconds * UPLOAD_BYTES_PER_S) // load.size
    with _start(run, LARGE_QUOTA | _directory_bucket(run)) as (cluster, topic):
        servers, [node] = cluster.servers, cluster.nodes

        def since(start_s: float, cpu_s: float) -> Sample:
            seconds, used_s = time.monotonic() - start_s, cpu_seconds(servers) - cpu_s
            return usage(count, load.size, seconds, used_s, anonymous_bytes(servers))

        os.sync()
        start = time.monotonic(), cpu_seconds(servers)
        filled = run_load(load.command(topic.addresses, "--random", 0, "--messages", count))
        count = filled["total"]
        accept = since(*start)
        check(filled)
        if node.metrics()["cloud_uploaded_bytes_total"]:
            raise Invalid("the upload began during publishing")
        start = time.monotonic(), cpu_seconds(servers)
        _upload_everything(node)
        upload = since(*start)
        verified = {"verified": _verify_oldest(topic, load.size, filled["sent"])}
    return {"accept": accept, "upload": upload | verified}


def through_minio(run: Run, *, load: Load, delay_s: float) -> dict[str, Sample]:
    """Return the samples ``write`` and ``read``, with ``delay_s`` added to each MinIO request."""
    with (
        minio(str(run.directory), cores=BOTH_CORES, wrapper=()) as settings,
        delay_proxy(urlsplit(settings["MINIO_ENDPOINT"]).port or 0, delay_s) as port,
    ):
        proxied = {"MINIO_ENDPOINT": f"http://127.0.0.1:{port}"}
        with _start(run, settings | SMALL_DISK | proxied) as (cluster, topic):
            write = _publish(run, cluster, topic, load)
            [node] = cluster.nodes
            _upload_everything(node)
            fetch = topic.fetch_load(load.size, write["sent"])
            read = measure(run, cluster.servers, topic.addresses, fetch)
            fetched = node.metrics()["cloud_fetched_bytes_total"] / (read["total"] * load.size)
    return {"write": write, "read": read | {"verified": read["total"], "fetched_share": fetched}}
