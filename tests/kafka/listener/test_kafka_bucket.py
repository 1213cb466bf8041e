"""Fetch reads records that exist only in MinIO."""

import random

import pytest

from tests.support.api.calls import ask
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.tier import minio_place
from tests.support.kafka.nodes import connect, http, kcat
from tests.support.kafka.wire import batch
from tests.support.nodes.cluster import nodes
from tests.support.ports import free_port

__all__ = ["cloud", "minio_place", "nodes"]  # fixtures


@pytest.mark.long
@pytest.mark.needs("minio")
@pytest.mark.needs("kcat")
def test_kcat_reads_a_backlog_from_the_bucket_into_memory(nodes, cloud):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()), **cloud.settings)
    http(node, "PUT", "/v1/topics/state", json={"partitions": 6})
    sent = {partition: [] for partition in range(6)}

    def produce(codec):
        with connect(node) as wire:
            for partition, lines in sent.items():
                values = [random.randbytes(30_000).hex() for _ in range(10)]
                records = batch(*map(str.encode, values), codec=codec)
                base = wire.produce("state", records, partition).base_offset
                lines.extend(f"{partition} {at} {value}" for at, value in enumerate(values, base))

    for codec in (0, 1):
        produce(codec)
        upload(node)
    node.stop()
    node.start()
    produce(0)
    partitions = ask(node, "/v1/topics/state")["partitions"]
    assert [one["tiers"]["cloud"]["messages"] for one in partitions] == [20] * 6
    for start in (0, 13):
        read = kcat(node, "-Ce", "-tstate", f"-o{start}", "-Xcheck.crcs=true", "-f%p %o %s\n")
        for partition, lines in sent.items():
            assert [line for line in read if line.startswith(f"{partition} ")] == lines[start:]
