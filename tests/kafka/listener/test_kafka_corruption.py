"""A Kafka consumer gets an error at corrupt data, and can seek past it."""

from contextlib import closing

import confluent_kafka
import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.nodes import address, connect, http, kafka_node
from tests.support.kafka.wire import batch, values
from tests.support.polling import until
from tests.support.storage.payloads import flip_text


@pytest.mark.long
def test_fetch_stops_at_a_corrupt_batch(tmp_path):
    with kafka_node(tmp_path) as node:
        with connect(node) as wire:
            wire.metadata("t")
            for timestamp, value in enumerate((b"before", b"to be corrupted", b"after"), 1):
                wire.produce("t", batch(value, timestamp=timestamp))
        http(node, "POST", "/store/tiers", json={"topic": "t", "tier": "disk"})
        until(
            lambda: (
                http(node, "GET", "/v1/topics/t")["partitions"][0]["tiers"]["disk"]["messages"] == 3
            )
        )
        node.stop()
        (files,) = tmp_path.rglob("log/files")
        flip_text(files.parent.parent, b"to be corrupted")
        node.start()

        (gap,) = http(node, "GET", "/v1/topics/t/messages?partition=0&from=offset:1")["gaps"]
        with connect(node) as wire:
            fetched = [wire.fetch("t", offset) for offset in (0, 1, gap["to"])]
            assert wire.offset("t", 2).offset == 1
        assert [one.error_code for one in fetched] == [0, ErrorCode.corrupt_message, 0]
        assert [values(one) for one in fetched] == [[b"before"], [], [b"after"]]

        config = {"bootstrap.servers": address(node), "group.id": "g", "enable.auto.commit": False}
        with closing(confluent_kafka.Consumer(config)) as consumer:
            consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
            assert consumer.poll(60).value() == b"before"
            assert consumer.poll(60).error().code() == ErrorCode.corrupt_message
