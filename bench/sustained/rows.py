"""The sustained rows: each system's workload and durability."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from bench.applications import brokers, groups, requests, restart
from bench.peers.measure import Sample
from bench.peers.systems import SYSTEMS
from bench.sustained import (
    backlog,
    cloud_tier,
    disk_rate,
    fan_out,
    idle,
    join,
    kafka_tools,
    peers,
    production,
    publish,
    tier_move,
)
from bench.sustained.memory_disk import on_memory_disk
from bench.sustained.meter import MIB, ONE_CORE, Load, Run
from bench.sustained.topic import PARTITIONS


@dataclass(frozen=True)
class Side:
    """One system of a row. Sides with the same ``take`` share its result within a round."""

    take: Callable[[Run], Sample]
    #: What an acknowledgement guarantees.
    durability: str
    #: The key of this side's sample, if ``take`` returns several.
    part: str | None = None
    #: An optional side runs only if ``--systems`` names it.
    is_optional: bool = False


@dataclass(frozen=True)
class Row:
    """One comparison. Its targets, if it has any, are in ``perf/budgets.toml``."""

    name: str
    title: str
    sides: Mapping[str, Side]
    unit: str = "messages/s"


# Retention per partition.
BATCH_RETENTION_BYTES = 64 * MIB
SINGLE_RETENTION_BYTES = 4 * MIB

# Two producers per partition, each with Kafka's default of five requests in flight.
PRODUCE = Load(
    f"kafka-produce --connections {2 * PARTITIONS} --batch 100 --window 500 --backoff 20",
    1024,
)
HTTP_BATCHES = Load(
    "http-post --connections 16 --form binary --batch 100 --pipeline 10 --backoff 20", 128
)
NATS_BATCHES = Load("nats-pub --connections 16 --batch 100 --window 1000", 128)
HTTP_SINGLES = Load("http-post --connections 64", 128)
JETSTREAM_SINGLES = Load("jetstream-pub --connections 64 --batch 1 --window 1", 128)
REDIS_SINGLES = Load(
    f"redis-xadd --connections 64 --batch 1 --window 1 --retain {SINGLE_RETENTION_BYTES // 128}",
    128,
)

SYNCED = "fsync before the acknowledgement"
QUORUM_SYNCED = "fsync on two of three nodes before the acknowledgement"
WRITTEN_BEHIND = "acknowledged from memory, written to disk in the background"
PAGE_CACHE = "acknowledged from the page cache, without fsync"
REPLICATED_PAGE_CACHE = "in the page cache of all in-sync replicas (three), without fsync"
IN_MEMORY = "stored in memory only"
UNSTORED = "stores nothing"

_sprawl_produce = partial(
    publish.sprawl, load=PRODUCE, partitions=PARTITIONS, retention_bytes=BATCH_RETENTION_BYTES
)
_kafka_produce = partial(
    publish.kafka, load=PRODUCE, partitions=PARTITIONS, retention_bytes=BATCH_RETENTION_BYTES
)
_sprawl_memory_batches = partial(
    publish.sprawl,
    load=HTTP_BATCHES,
    durability="memory",
    retention_bytes=BATCH_RETENTION_BYTES,
    cores=ONE_CORE,
)
_sprawl_singles = partial(publish.sprawl, load=HTTP_SINGLES, retention_bytes=SINGLE_RETENTION_BYTES)
_SYNCED_BATCHES = Side(partial(_sprawl_produce, durability="disk"), SYNCED)
_DISK_RATE = Side(partial(disk_rate.synced_writes, size=PRODUCE.size), "fdatasync after each write")
_GROWING_BATCHES = Side(partial(_sprawl_produce, durability="disk", retention_bytes=None), SYNCED)
_BACKLOG_READS = {
    "sprawl": partial(backlog.sprawl, fill=PRODUCE),
    "kafka": partial(backlog.kafka, fill=PRODUCE),
}


def _against_kafka(
    takes: Mapping[str, Callable[[Run], Sample]], part: str | None
) -> dict[str, Side]:
    return {
        "sprawl": Side(takes["sprawl"], SYNCED, part),
        "kafka": Side(takes["kafka"], PAGE_CACHE, part),
    }


def _memory_disk_row(name: str, limit: str, bytes_per_s: int) -> Row:
    # The disk is much slower while it allocates its memory, which ends once files are recycled.
    load = replace(PRODUCE, warmup_s=8)
    sides = {
        "sprawl": Side(partial(_sprawl_produce, load=load, durability="disk"), SYNCED),
        "disk": _DISK_RATE,
        "kafka": Side(partial(_kafka_produce, load=load), PAGE_CACHE, is_optional=True),
    }
    return Row(
        name,
        f"batches of 100 x 1 KiB, synced, against the rate of a disk in memory, {limit}",
        {
            system: replace(
                side, take=partial(on_memory_disk, take=side.take, bytes_per_s=bytes_per_s)
            )
            for system, side in sides.items()
        },
    )


def _kafka_tool_rows(partitions: int) -> list[Row]:
    takes = {
        "sprawl": partial(kafka_tools.sprawl, partitions=partitions),
        "kafka": partial(kafka_tools.kafka, partitions=partitions),
    }
    return [
        Row(
            f"{tool}-tool-{partitions}",
            f"Kafka's {tool} tool with 1 KiB records, --partitions {partitions}, against Kafka",
            _against_kafka(takes, tool),
        )
        for tool in ("producer", "consumer")
    ]


def _fan_out_row(protocol: str, label: str) -> Row:
    return Row(
        f"fanout-{protocol}",
        f"128 B messages to {fan_out.READERS:,} {label} readers, synced, against nchan",
        {
            "sprawl": Side(partial(fan_out.sprawl, protocol=protocol), "fsync before the delivery"),
            "nchan": Side(partial(fan_out.nchan, protocol=protocol), IN_MEMORY),
        },
        unit="deliveries/s",
    )


def _application_rows(nodes: int) -> list[Row]:
    def takes(measure: Callable[..., Sample]) -> dict[str, Callable[[Run], Sample]]:
        return {
            "sprawl": partial(measure, start=partial(brokers.sprawl, nodes=nodes)),
            "kafka": partial(measure, start=partial(brokers.kafka, nodes=nodes)),
        }

    suffix, where = ("", "one node") if nodes == 1 else ("-cluster", f"{nodes} nodes")
    request_takes = takes(requests.measure)
    request_titles = {
        "metadata": "Metadata for 200 topics of ten partitions",
        "list-offsets": "ListOffsets for the ends of 2,000 partitions",
        "offset-fetch": "OffsetFetch for 100 partitions",
        "commit-100": "OffsetCommit for 100 partitions",
        "commit-1": "OffsetCommit for one partition",
    }
    return [
        *(
            Row(
                f"{name}{suffix}",
                f"{title} on {where}, against Kafka",
                _against_kafka(request_takes, name),
                unit="requests/s",
            )
            for name, title in request_titles.items()
        ),
        Row(
            f"groups{suffix}",
            f"40 groups that commit after each message on {where}, against Kafka",
            _against_kafka(takes(groups.measure), None),
        ),
        Row(
            f"rejoin{suffix}",
            f"1,000 consumers that restart together on {where}, against Kafka",
            _against_kafka(takes(restart.measure), None),
            unit="consumers/s",
        ),
    ]


SYNCED_SINGLES = {
    "sprawl": partial(_sprawl_singles, durability="disk", cores=ONE_CORE),
    "redis-always": partial(peers.redis, load=REDIS_SINGLES),
}
_MEMORY_SINGLES = Side(
    partial(_sprawl_singles, durability="memory", cores=ONE_CORE), WRITTEN_BEHIND
)
_NCHAN_SINGLES = Side(
    partial(peers.nchan, load=HTTP_SINGLES, retention_bytes=SINGLE_RETENTION_BYTES), IN_MEMORY
)

_upload_cpu = partial(cloud_tier.upload_cpu, load=PRODUCE)
_requested_move = partial(tier_move.moving_and_resting, is_requested=True)
_upload_by_age = partial(tier_move.moving_and_resting, is_requested=False)
_THROUGH_MINIO = {
    name: partial(cloud_tier.through_minio, load=PRODUCE, delay_s=delay_s)
    for name, delay_s in (("sprawl", 0.03), ("sprawl-no-delay", 0))
}

ROWS = {
    row.name: row
    for row in (
        Row(
            "synced-batch-cpu",
            "batches of 100 x 1 KiB, synced, against Kafka without fsync",
            {"sprawl": _SYNCED_BATCHES, "kafka": Side(_kafka_produce, PAGE_CACHE)},
        ),
        Row(
            "synced-batch-disk",
            "batches of 100 x 1 KiB, synced, against the disk's synced write rate",
            {"sprawl": _SYNCED_BATCHES, "disk": _DISK_RATE},
        ),
        _memory_disk_row("synced-batch-slow-disk", "limited to 200 MB/s", 200_000_000),
        _memory_disk_row("synced-batch-fast-disk", "without a limit", 0),
        Row(
            "growing-batch",
            "batches of 100 x 1 KiB, synced, without retention, against Kafka without fsync",
            {
                "sprawl": _GROWING_BATCHES,
                "kafka": Side(partial(_kafka_produce, retention_bytes=None), PAGE_CACHE),
            },
        ),
        Row(
            "growing-batch-disk",
            "batches of 100 x 1 KiB, synced, without retention, against the disk's rate for new files",
            {
                "sprawl": _GROWING_BATCHES,
                "disk": Side(
                    partial(disk_rate.synced_writes, size=PRODUCE.size, grows=True),
                    "fdatasync after each write",
                ),
            },
        ),
        Row(
            "memory-batch",
            "batches of 100 x 128 B at memory durability, against NATS core",
            {
                "sprawl": Side(_sprawl_memory_batches, WRITTEN_BEHIND),
                "nats": Side(
                    partial(peers.unstored, system=SYSTEMS["nats"], load=NATS_BATCHES),
                    f"{UNSTORED}, and has no subscriber",
                ),
                "sprawl-diskless": Side(
                    partial(_sprawl_memory_batches, settings={"SPRAWL_STORAGE_TYPE": "memory"}),
                    "memory only (-storageType=memory)",
                    is_optional=True,
                ),
            },
        ),
        Row(
            "http-single",
            "single 128 B publishes at memory durability, against a Rust server that does no work",
            {
                "sprawl": _MEMORY_SINGLES,
                "rust-ceiling": Side(
                    partial(peers.unstored, system=peers.RUST_CEILING, load=HTTP_SINGLES), UNSTORED
                ),
                "uvloop-ceiling": Side(
                    partial(peers.unstored, system=SYSTEMS["ceiling"], load=HTTP_SINGLES),
                    UNSTORED,
                    is_optional=True,
                ),
            },
        ),
        Row(
            "synced-single",
            "single 128 B publishes on 64 connections, synced, against Redis appendfsync always",
            {name: Side(take, SYNCED) for name, take in SYNCED_SINGLES.items()},
        ),
        Row(
            "http-publish",
            "single 128 B HTTP publishes on 64 connections at memory durability, against nchan",
            {"sprawl": _MEMORY_SINGLES, "nchan": _NCHAN_SINGLES},
        ),
        Row(
            "http-publish-synced",
            "single 128 B HTTP publishes on 64 connections, synced, against nchan without a disk",
            {"sprawl": Side(SYNCED_SINGLES["sprawl"], SYNCED), "nchan": _NCHAN_SINGLES},
        ),
        _fan_out_row("sse", "SSE"),
        _fan_out_row("ws", "WebSocket"),
        Row(
            "quorum-single",
            "single 128 B publishes to three nodes at quorum-disk, against JetStream with fsync",
            {
                "sprawl": Side(
                    partial(_sprawl_singles, durability="quorum-disk", nodes=3), QUORUM_SYNCED
                ),
                "jetstream-always": Side(
                    partial(
                        peers.jetstream,
                        load=JETSTREAM_SINGLES,
                        retention_bytes=SINGLE_RETENTION_BYTES,
                    ),
                    "three replicas with sync_interval: always",
                ),
            },
        ),
        Row(
            "quorum-batch",
            "batches of 100 x 1 KiB to three nodes with acks=all, against Kafka",
            {
                "sprawl": Side(
                    partial(_sprawl_produce, durability="quorum-disk", nodes=3), QUORUM_SYNCED
                ),
                "kafka": Side(partial(_kafka_produce, nodes=3), REPLICATED_PAGE_CACHE),
            },
        ),
        Row(
            "production",
            "three nodes with TLS, tokens, lz4 and three consumer groups, against Kafka",
            {
                "sprawl": Side(production.kafka_and_sprawl, QUORUM_SYNCED, part="sprawl"),
                "kafka": Side(production.kafka_and_sprawl, REPLICATED_PAGE_CACHE, part="kafka"),
            },
        ),
        Row(
            "production-2ms",
            "the production row with a round trip of 2 ms on every connection",
            {
                "sprawl": Side(production.across_zones, QUORUM_SYNCED, part="sprawl"),
                "kafka": Side(production.across_zones, REPLICATED_PAGE_CACHE, part="kafka"),
            },
        ),
        Row(
            "cloud-batch",
            "batches of 100 x 1 KiB through a 1 GiB disk to a directory bucket, against no cloud tier",
            {
                "sprawl": Side(partial(cloud_tier.to_directory, load=PRODUCE), SYNCED),
                "sprawl-no-cloud": _SYNCED_BATCHES,
            },
        ),
        Row(
            "cloud-producer",
            "Kafka's producer tool through a 1 GiB disk to a directory bucket, against no cloud tier",
            {
                name: Side(partial(cloud_tier.producer_tool, has_cloud=name == "sprawl"), SYNCED)
                for name in ("sprawl", "sprawl-no-cloud")
            },
        ),
        Row(
            "cloud-upload-cpu",
            "uploading 1 KiB records to a directory bucket, against accepting them",
            {
                "sprawl": Side(_upload_cpu, "read back and committed", part="upload"),
                "sprawl-accept": Side(_upload_cpu, SYNCED, part="accept"),
            },
        ),
        Row(
            "cloud-delay-write",
            "batches through a 1 GiB disk to MinIO with 30 ms added to each request, against none",
            {name: Side(take, SYNCED, part="write") for name, take in _THROUGH_MINIO.items()},
        ),
        Row(
            "cloud-delay-read",
            "fetching that backlog from MinIO with 30 ms added to each request, against none",
            {name: Side(take, SYNCED, part="read") for name, take in _THROUGH_MINIO.items()},
        ),
        Row(
            "tier-upload",
            "synced publishes at a fixed rate while aged windows are uploaded, against no upload",
            {name: Side(_upload_by_age, SYNCED, part=name) for name in ("sprawl", "sprawl-idle")},
        ),
        Row(
            "tier-move",
            "synced publishes at a fixed rate during a move to the cloud tier, against no move",
            {name: Side(_requested_move, SYNCED, part=name) for name in ("sprawl", "sprawl-idle")},
        ),
        Row(
            "backlog-read",
            "fetching 1 KiB records from a backlog three times the server's memory, against Kafka",
            _against_kafka(_BACKLOG_READS, "all"),
        ),
        Row(
            "backlog-partition",
            "fetching one partition of six at a time from that backlog, against Kafka",
            _against_kafka(_BACKLOG_READS, "one"),
        ),
        *_kafka_tool_rows(1),
        *_kafka_tool_rows(200),
        Row(
            "transaction-tool",
            "Kafka's producer tool with 1 KiB records in transactions of 100 ms, against Kafka",
            {
                "sprawl": Side(kafka_tools.sprawl_transactions, SYNCED),
                "kafka": Side(kafka_tools.kafka_transactions, PAGE_CACHE),
            },
        ),
        *_application_rows(1),
        *_application_rows(3),
        Row(
            "node-join",
            "synced publishes while a node joins three that hold 10 GB, against before",
            {
                name: Side(join.joining_and_before, QUORUM_SYNCED, part=name)
                for name in ("sprawl", "sprawl-before")
            },
        ),
        Row(
            "idle-cluster",
            "the CPU use of each of four nodes without traffic",
            {"sprawl": Side(idle.four_nodes, "nothing is published")},
            unit="% of a core",
        ),
        Row(
            "idle-cluster-24",
            "the CPU use of each of 24 nodes without traffic",
            {"sprawl": Side(partial(idle.many_nodes, 24), "nothing is published")},
            unit="% of a core",
        ),
    )
}
