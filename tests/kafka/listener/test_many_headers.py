"""A record with millions of headers does not multiply the memory that a node needs to measure lag."""

import re
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.kafka.extended_records import produce, raw_batch
from tests.support.kafka.nodes import address, http
from tests.support.nodes.cluster import nodes
from tests.support.ports import free_port

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.long

HEADERS_COUNT = 1_000_000


def peak_mib(node):
    status = Path(f"/proc/{node.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024


@pytest.fixture
def loaded(nodes):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()))
    http(node, "PUT", "/v1/topics/t", json={"partitions": 1})
    produce(node, "t", raw_batch([(b"k", b"v", [(b"", b"")] * HEADERS_COUNT)]))
    return node


def test_measuring_the_lag_of_a_group(loaded):
    before_mib = peak_mib(loaded)
    consumer = Consumer({"bootstrap.servers": address(loaded), "group.id": "g"})
    consumer.commit(offsets=[TopicPartition("t", 0, 0)], asynchronous=False)
    consumer.close()
    assert http(loaded, "GET", "/v1/consumer-groups/g")["lag"] == 1
    assert peak_mib(loaded) - before_mib < 40
