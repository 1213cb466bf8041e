"""Drive confluent-kafka. ``drivers.py`` describes the commands."""

import sys
from contextlib import closing

from confluent_kafka import Consumer, KafkaError, Producer

from tests.kafka.clients.records import Consumed, Record


def produce(brokers, topic, codec, *flags):
    def report(error, message):
        assert error is None, error
        sys.stdout.write(f"{message.partition()}\t{message.offset()}\n")

    config = {"bootstrap.servers": brokers, "enable.idempotence": "idempotent" in flags}
    if codec != "default":
        config["compression.type"] = codec
    producer = Producer(config)
    for timestamp, key, value, headers in map(Record.decode, sys.stdin.buffer):
        producer.produce(
            topic, value, key, timestamp=timestamp, headers=[*headers], on_delivery=report
        )
        producer.poll(0)
    producer.flush()


def consume(brokers, topic, group, count):
    config = {"bootstrap.servers": brokers, "group.id": group, "auto.offset.reset": "earliest"}
    remaining = int(count)
    while remaining:
        with closing(Consumer(config)) as consumer:
            consumer.subscribe([topic])
            while remaining:
                message = consumer.poll()
                error = message.error()
                if error is not None and error.code() == KafkaError.NOT_COORDINATOR:
                    # librdkafka never repeats this OffsetFetch, so only a new consumer continues:
                    # https://github.com/confluentinc/librdkafka/issues/5586
                    break
                assert error is None, error
                headers = message.headers() or ()
                record = Record(message.timestamp()[1], message.key(), message.value(), headers)
                consumed = Consumed(message.partition(), message.offset(), record)
                sys.stdout.buffer.write(consumed.encode())
                remaining -= 1


if __name__ == "__main__":
    {"produce": produce, "consume": consume}[sys.argv[1]](*sys.argv[2:])
