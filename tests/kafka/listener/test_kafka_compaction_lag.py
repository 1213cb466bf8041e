"""``max.compaction.lag.ms`` and ``segment.ms`` compact records that are still in memory."""

import pytest
from confluent_kafka import OFFSET_BEGINNING, KafkaError, Producer, TopicPartition

from tests.support.kafka.deployment import TIMEOUT_S, deploy
from tests.support.polling import until

PARTITIONS = range(4)
RECORDS = [(b"a", b"1"), (b"b", b"1"), (b"a", b"2")]


def read(consumer, topic):
    """Return the (offset, key, value) of each partition's records."""
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in PARTITIONS])
    records, unfinished = [[] for _ in PARTITIONS], set(PARTITIONS)
    while unfinished:
        message = consumer.poll(TIMEOUT_S)
        assert message is not None
        if message.error():
            assert message.error().code() == KafkaError._PARTITION_EOF
            unfinished.discard(message.partition())
        else:
            records[message.partition()].append((message.offset(), message.key(), message.value()))
    consumer.unassign()
    return records


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 4])
def test_records_in_memory_are_compacted_at_the_maximum_lag(tmp_path, count):
    with deploy(tmp_path, count) as sprawl:
        topics = [
            sprawl.topic(len(PARTITIONS), config={"cleanup.policy": "compact", name: "100"})
            for name in ("max.compaction.lag.ms", "segment.ms")
        ]
        producer = Producer(sprawl.config | {"enable.idempotence": True})
        consumer = sprawl.consumer("g", enable_partition_eof=True)

        def produce(records):
            for topic in topics:
                for number in PARTITIONS:
                    for key, value in records:
                        producer.produce(topic, value, key, partition=number)
            assert producer.flush(TIMEOUT_S) == 0

        def wait_for(expected):
            until(
                lambda: all(read(consumer, one) == [expected] * len(PARTITIONS) for one in topics),
                lambda: [read(consumer, one) for one in topics],
                timeout_s=TIMEOUT_S,
                interval_s=1,
            )

        produce(RECORDS)
        wait_for([(1, b"b", b"1"), (2, b"a", b"2")])
        produce([(b"b", b"2")])
        wait_for([(2, b"a", b"2"), (3, b"b", b"2")])
