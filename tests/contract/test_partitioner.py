"""Kafka's partitioner and compression codecs, compared with aiokafka."""

import pytest
from aiokafka.partitioner import DefaultPartitioner
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl.client import Client, Outgoing
from sprawl.client.pure import record_batch
from tests.support.kafka.batches import encode_with_aiokafka

KEYS = [letter * length for letter in "aé" for length in range(10)]
PARTITIONS = list(range(7))
BATCH = {"Content-Type": "application/x-sprawl-batch"}


async def test_every_publish_path_chooses_kafkas_partition(node, http):
    topic = "partitioner.murmur2"
    expected = [DefaultPartitioner()(key.encode(), PARTITIONS, PARTITIONS) for key in KEYS]
    async with Client(node.url) as client:
        await client.topics().put(topic, partitions=len(PARTITIONS), partitioner="murmur2")
        assert [(await client.publish(topic, "x", key=key)).partition for key in KEYS] == expected
        receipts = await client.publish_batch(topic, [Outgoing(data="x", key=key) for key in KEYS])
        assert [receipt.partition for receipt in receipts] == expected
    response = http.post(
        f"/v1/topics/{topic}/messages",
        json={"messages": [{"key": key, "payload": "x"} for key in KEYS]},
        headers={"Content-Type": "application/vnd.sprawl.messages+json"},
    )
    assert [result["partition"] for result in response.json()["results"]] == expected


@pytest.mark.parametrize("codec", [1, 2, 3, 4])
def test_repetitive_record_is_accepted_with_every_codec(http, codec):
    value = b"a" * 200_000
    batch = encode_with_aiokafka(
        DefaultRecordBatchBuilder, [(None, value, None, 1)], codec, (-1, -1, -1)
    )
    path = f"/v1/topics/repetitive.{codec}/messages"
    assert http.post(path, content=batch, headers=BATCH).status_code == 200
    assert http.get(f"{path}?from=earliest").json()["messages"][0]["payload"] == value.decode()
    assert record_batch.decode_batches(batch)[0][3] == value
