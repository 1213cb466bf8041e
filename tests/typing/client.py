"""Type assertions for the client API. Checked by mypy --strict and never run."""

from typing import assert_type
from uuid import UUID

from sprawl.client import Client, Delivery, Message, Outgoing, Producer, Reader, Receipt, sync
from sprawl.client.topics import TopicDetails


async def asyncio_client(client: Client) -> None:
    assert_type(await client.publish("t", b"x", key="k"), Receipt)
    assert_type(await client.publish_batch("t", [b"x", "y", Outgoing(data=b"z")]), list[Receipt])
    async with client.producer(on_full="drop") as producer:
        assert_type(producer, Producer)
        delivery = producer.publish_nowait("t", b"x")
        assert_type(delivery, Delivery)
        assert_type(await delivery, Receipt)
    reader = client.read("t", from_="latest")
    assert_type(reader, Reader)
    async for message in reader:
        assert_type(message, Message)
        assert_type(message.headers, dict[str, str])
    async with client.subscription("s") as jobs:
        assert_type(await (await anext(jobs)).ack(), bool | None)
    assert_type(await client.topics().get("t"), TopicDetails)


def threads(client: sync.Client) -> None:
    assert_type(client.publish("t", b"x"), Receipt)
    for message in client.read("t"):
        assert_type(message, Message)
    with client.subscription("s") as jobs:
        assert_type(next(jobs).ack(), bool | None)
    with client.producer() as producer:
        assert_type(producer.publish_nowait("t", b"x"), sync.Delivery)


async def text_values(client: Client, blocking: sync.Client, value: UUID) -> None:
    await client.publish("t", "x", key=value, headers={"id": value}, idempotency_key=value)
    client.producer().publish_nowait("t", "x", key=value, headers={"id": value})
    client.read("t", key=value, headers={"id": value})
    blocking.publish_batch("t", [Outgoing(data="x", key=value, idempotency_key=value)])
    blocking.transaction(idempotency_key=value).publish("t", "x", key=value)


async def refused(client: Client) -> None:
    await client.publish("t", 5)  # type: ignore[arg-type]
    client.producer(on_full="wait")  # type: ignore[arg-type]
    client.read("t", from_=5)  # type: ignore[arg-type]
    client.subscription(5)  # type: ignore[arg-type]
