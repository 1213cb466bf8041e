"""Publish samples for Sprawl and Kafka, which are both verified through the Kafka protocol."""

import math
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from bench.peers.measure import Sample, check, run_load
from bench.peers.process import Server
from bench.sustained import jvm, stable_leaders
from bench.sustained.checks import check_count, check_retention
from bench.sustained.kafka_cluster import KafkaCluster, start_kafka
from bench.sustained.meter import BOTH_CORES, Load, Run, measure
from bench.sustained.sprawl_cluster import LARGE_QUOTA, SprawlCluster, start_sprawl
from bench.sustained.topic import EARLIEST, LATEST, Topic

# The share of the free disk space that a warm-up without retention may fill.
GROWING_DISK_SHARE_MAX = 1 / 3


def _publish(
    run: Run,
    cluster: SprawlCluster | KafkaCluster,
    topic: Topic,
    addresses: Sequence[str],
    load: Load,
    *,
    has_retention: bool,
    acknowledged_before: int = 0,
) -> Sample:
    sample = measure(run, cluster.servers, addresses, load)
    topic = Topic.find(topic.ports[0], len(cluster.servers))
    if has_retention:
        sample |= check_retention(run, sum(topic.offsets(EARLIEST)), cluster.has_reclaimed_space())
    check_count(sum(topic.offsets(LATEST)), acknowledged_before + sample["total"])
    return sample | {"verified": topic.read_back(load.size, sample["sent"])}


def sprawl(
    run: Run,
    *,
    load: Load,
    durability: str,
    retention_bytes: int | None,
    nodes: int = 1,
    partitions: int = 1,
    cores: Sequence[int] = BOTH_CORES,
    settings: Mapping[str, str] | None = None,
) -> Sample:
    """Publish to the leaders of a topic that retains ``retention_bytes`` per partition."""
    config: dict[str, object] = {"partitions": partitions, "durability": durability}
    if retention_bytes:
        config["retention"] = {"bytes": retention_bytes}
    else:
        settings = {**LARGE_QUOTA, **(settings or {})}
    with start_sprawl(run.directory, nodes, cores, settings) as cluster:
        topic = cluster.create_topic(**config)
        is_kafka = load.arguments.startswith("kafka-")
        if is_kafka and nodes > 1:
            topic, sent = stable_leaders.warm_up(topic, nodes, load)
            load = replace(load, first_number=sent)
        return _publish(
            run,
            cluster,
            topic,
            topic.addresses if is_kafka else cluster.http_addresses(topic),
            load,
            has_retention=bool(retention_bytes),
            acknowledged_before=sum(topic.offsets(LATEST)),
        )


def _warm_up(
    servers: Sequence[Server], topic: Topic, load: Load, seconds_max: float, bytes_max: float
) -> Sample:
    """Publish until the JIT compilers are nearly idle. Return ``sent`` and ``total``."""
    counts = {"sent": 0, "total": 0}

    def publish() -> None:
        options = ("--random", counts["sent"], "--warmup", 0, "--duration", jvm.STEP_S)
        report = run_load(load.command(topic.addresses, *options))
        check(report)
        counts.update({name: count + report[name] for name, count in counts.items()})

    jvm.repeat_until_warm(
        jvm.pids_of(servers),
        publish,
        seconds_max,
        must_stop=lambda: counts["total"] * load.size >= bytes_max,
    )
    return counts


def kafka(
    run: Run, *, load: Load, retention_bytes: int | None, partitions: int, nodes: int = 1
) -> Sample:
    """Produce to the leaders of a topic that retains ``retention_bytes`` per partition."""
    with start_kafka(run.directory, nodes) as cluster:
        topic = cluster.create_topic(partitions, retention_bytes)
        end_s = time.monotonic() + run.warmup_s_max
        free_bytes = shutil.disk_usage(run.directory).free
        bytes_max = math.inf if retention_bytes else GROWING_DISK_SHARE_MAX * free_bytes / nodes
        counts = _warm_up(cluster.servers, topic, load, run.warmup_s_max, bytes_max)

        def take() -> Sample:
            sample = _publish(
                run,
                cluster,
                topic,
                topic.addresses,
                replace(load, first_number=counts["sent"]),
                has_retention=bool(retention_bytes),
                acknowledged_before=counts["total"],
            )
            counts.update(sent=sample["sent"], total=counts["total"] + sample["total"])
            return sample

        # One quiet step of the warm-up does not prove that the compilers have finished.
        return jvm.first_warm_sample(take, end_s - time.monotonic() if retention_bytes else 0)
