"""A node reports Kafka producers that put a key in another partition than HTTP publishes do."""

import confluent_kafka
import pytest

from tests.support.api.tiers import metric
from tests.support.kafka.nodes import address, http
from tests.support.polling import until

pytestmark = pytest.mark.medium


def produce(node, topic):
    config = {"bootstrap.servers": address(node), "partitioner": "murmur2_random", "linger.ms": 500}
    producer = confluent_kafka.Producer(config)
    producer.list_topics(topic, timeout=60)
    for number in range(100):
        producer.produce(topic, b"value", key=f"key-{number}")
    assert producer.flush(60) == 0


def test_only_a_topic_with_another_partitioner_is_reported(node, topic):
    before = metric(node, "sprawl_partitioner_mismatches_total")
    for partitioner in ("murmur2", "xxh3"):
        assert metric(node, "sprawl_partitioner_mismatches_total") == before
        path = f"/v1/topics/{topic}-{partitioner}"
        http(node, "PUT", path, json={"partitions": 4, "partitioner": partitioner})
        http(node, "POST", f"{path}/messages", content="value", headers={"Sprawl-Key": "key-0"})
        produce(node, f"{topic}-{partitioner}")
    assert metric(node, "sprawl_partitioner_mismatches_total") > before
    until(lambda: f"put a key of topic {topic}-xxh3 in partition" in node.log)
    assert "set the topic's partitioner to murmur2" in node.log
