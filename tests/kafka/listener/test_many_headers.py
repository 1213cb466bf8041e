"""A record with millions of headers does not multiply the memory that a node needs."""

import re
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.kafka.extended_records import produce, raw_batch
from tests.support.kafka.nodes import address, http
from tests.support.nodes.cluster import nodes
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.programs.push_receiver import OK, Receiver

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.long

HEADERS_COUNT = 1_000_000
SHOWN_COUNT = 10_000
QUEUE = "/v1/subscriptions/q"


def peak_mib(node):
    status = Path(f"/proc/{node.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024


@pytest.fixture
def loaded(nodes):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()), SPRAWL_PUSH_ALLOW="127.0.0.1")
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


def test_a_read_and_a_lookup_say_how_many_headers_they_omit(loaded):
    before_mib = peak_mib(loaded)
    (read,) = http(loaded, "GET", "/v1/topics/t/messages?from=earliest")["messages"]
    for message in (read, http(loaded, "GET", f"/v1/messages/{read['id']}")):
        assert len(message["header_list"]) == SHOWN_COUNT
        assert message["omitted_headers"] == HEADERS_COUNT - SHOWN_COUNT
    http(loaded, "GET", f"/v1/messages/{read['id']}:explain")
    assert peak_mib(loaded) - before_mib < 40


def test_a_webhook_counts_every_omitted_header(loaded):
    before_mib = peak_mib(loaded)
    with Receiver(lambda _: OK) as receiver:
        config = {"topics": ["t"], "from": "earliest", "push": {"url": receiver.url()}}
        http(loaded, "PUT", QUEUE, json=config)
        (request,) = until(lambda: receiver.requests)
    assert request.headers["sprawl-omitted-headers"] == str(HEADERS_COUNT)
    assert peak_mib(loaded) - before_mib < 40


def test_a_dead_letter_and_its_redriven_copy_keep_every_header(loaded):
    def pull():
        return until(lambda: http(loaded, "POST", f"{QUEUE}:pull", json={})["messages"])[0]

    before_mib = peak_mib(loaded)
    http(loaded, "PUT", QUEUE, json={"topics": ["t"], "from": "earliest"})
    original = pull()
    http(loaded, "POST", f"{QUEUE}:term", json={"ack_ids": [original["ack_id"]]})
    (letter,) = until(lambda: http(loaded, "GET", f"{QUEUE}/dead-letters")["messages"])
    assert letter["headers"]["dead-letter-origin"] == original["id"]
    http(loaded, "POST", f"{QUEUE}:redrive", json={})
    copy = pull()
    added = {name for name in copy["headers"] if name}
    assert added == {"redrive-letter", "redrive-origin", "redrive-topic", "redrive-count"}
    assert copy["omitted_headers"] == original["omitted_headers"] + len(added)
    assert peak_mib(loaded) - before_mib < 60
