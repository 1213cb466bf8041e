"""Consumers at offsets that have no records."""

from contextlib import closing

import confluent_kafka
import pytest

from tests.support.kafka.nodes import address, connect, http
from tests.support.kafka.wire import FETCH, batch, batches, fetch_request, values
from tests.support.polling import until


@pytest.fixture(scope="module")
def topics(node):
    """Topics with one record, followed by two that have expired."""
    names = [f"ends-in-a-gap-{number}" for number in range(3)]
    with connect(node) as wire:
        for name in names:
            path = f"/v1/topics/{name}/messages"
            for value, headers in (("kept", {}), *[("x", {"Sprawl-TTL": "1"})] * 2):
                http(node, "POST", path, content=value, headers=headers)
        until(lambda: not values(wire.fetch(names[-1], 1)))
    return names


def test_a_control_batch_advances_past_a_final_gap(wire, topics):
    for offset, expected in ((0, [(False, 1), (True, 3)]), (1, [(True, 3)]), (3, [])):
        fetched = wire.fetch(topics[0], offset)
        found = [(one.is_control_batch, one.next_offset) for one in batches(fetched.records)]
        assert (found, fetched.high_watermark) == (expected, 3)


def test_an_older_client_waits_before_a_final_gap(node, wire, topics):
    topic = topics[1]
    for offset, expected in ((0, [1]), (1, [])):
        fetched = wire.fetch(topic, offset, version=10)
        assert [one.next_offset for one in batches(fetched.records)] == expected
        assert fetched.high_watermark == 1
    request = wire.send(FETCH, 10, fetch_request(topic, 1, wait_s=200))
    with connect(node) as other:
        other.produce(topic, batch(b"new"))
    fetched = wire.receive(*request).responses[0].partitions[0]
    assert (values(fetched), fetched.high_watermark) == ([b"new"], 4)


def test_librdkafka_commits_the_end_of_a_final_gap(node, topics, name):
    config = {
        "bootstrap.servers": address(node),
        "group.id": name,
        "auto.commit.interval.ms": 50,
        "check.crcs": True,
    }
    partition = confluent_kafka.TopicPartition(topics[2], 0, 0)
    with closing(confluent_kafka.Consumer(config)) as consumer:
        consumer.assign([partition])
        assert consumer.poll(60).value() == b"kept"

        def committed():
            assert consumer.poll(0.05) is None
            return consumer.committed([partition], 60)[0].offset

        until(lambda: committed() == 3)
