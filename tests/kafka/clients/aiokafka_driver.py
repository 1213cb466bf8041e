"""Drive aiokafka. ``drivers.py`` describes the commands."""

import asyncio
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from tests.kafka.clients.records import Consumed, Record


async def produce(brokers, topic, codec, *flags):
    async with AIOKafkaProducer(
        bootstrap_servers=brokers,
        compression_type=None if codec == "default" else codec,
        enable_idempotence="idempotent" in flags,
    ) as producer:
        pending = []
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            timestamp_ms, key, value, headers = Record.decode(line)
            pending.append(await producer.send(topic, value, key, None, timestamp_ms, [*headers]))
        for receipt in await asyncio.gather(*pending):
            sys.stdout.write(f"{receipt.partition}\t{receipt.offset}\n")


async def consume(brokers, topic, group, count):
    async with AIOKafkaConsumer(
        topic,
        bootstrap_servers=brokers,
        group_id=group,
        auto_offset_reset="earliest",
        # aiokafka does not refresh its metadata if an offset reset gets NOT_LEADER_OR_FOLLOWER.
        metadata_max_age_ms=60_000,
    ) as consumer:
        for _ in range(int(count)):
            message = await consumer.getone()
            record = Record(message.timestamp, message.key, message.value, message.headers)
            sys.stdout.buffer.write(Consumed(message.partition, message.offset, record).encode())


if __name__ == "__main__":
    asyncio.run({"produce": produce, "consume": consume}[sys.argv[1]](*sys.argv[2:]))
