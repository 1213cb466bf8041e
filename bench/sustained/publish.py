"""Publish samples for Sprawl and Kafka, which are both verified through the Kafka protocol."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from bench.peers.measure import Sample
from bench.sustained import jvm, stable_leaders
from bench.sustained.checks import check_count, check_retention
from bench.sustained.kafka_cluster import KafkaCluster, start_kafka
from bench.sustained.meter import BOTH_CORES, Load, Run, measure
from bench.sustained.sprawl_cluster import LARGE_QUOTA, SprawlCluster, start_sprawl
from bench.sustained.topic import EARLIEST, LATEST, Topic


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


def kafka(
    run: Run, *, load: Load, retention_bytes: int | None, partitions: int, nodes: int = 1
) -> Sample:
    """Produce to the leaders of a topic that retains ``retention_bytes`` per partition."""
    with start_kafka(run.directory, nodes) as cluster:
        topic = cluster.create_topic(partitions, retention_bytes)
        warm_up = jvm.warm_up(cluster.servers, topic.addresses, load)
        load = replace(load, first_number=warm_up["sent"])
        compiler_s = jvm.compiler_seconds(cluster.servers)
        sample = _publish(
            run,
            cluster,
            topic,
            topic.addresses,
            load,
            has_retention=bool(retention_bytes),
            acknowledged_before=warm_up["total"],
        )
        return sample | {"compiler_cpu_s": jvm.compiler_seconds(cluster.servers) - compiler_s}
