"""Trace contexts in messages that have the application's own idempotency key."""

import asyncio
import uuid

import pytest
from opentelemetry import propagate
from opentelemetry.propagators.textmap import default_setter
from opentelemetry.sdk.trace import TracerProvider

from sprawl.client import Client, Outgoing, sync


def publish(client, topic):
    return client.publish(topic, "job", idempotency_key="k")


def publish_batch(client, topic):
    return client.publish_batch(topic, [Outgoing(data="job", idempotency_key="k")])


def produce(client, topic):
    with client.producer() as producer:
        producer.publish(topic, "job", idempotency_key="k")


def commit(client, topic):
    with client.transaction(idempotency_key=topic) as transaction:
        transaction.publish(topic, "job")


async def produce_async(client, topic):
    async with client.producer() as producer:
        producer.publish_nowait(topic, "job", idempotency_key="k")


async def produce_without_a_block(client, topic):
    await (await client.producer().publish(topic, "job", idempotency_key="k"))


async def commit_async(client, topic):
    async with client.transaction(idempotency_key=topic) as transaction:
        transaction.publish(topic, "job")


BLOCKING = [publish, publish_batch, produce, commit]
ASYNCHRONOUS = [publish, publish_batch, produce_async, produce_without_a_block, commit_async]


def traced(kind, node):
    return kind(node.url, tracer_provider=TracerProvider(shutdown_on_exit=False))


def stored_headers(node, topic):
    with sync.Client(node.url) as client:
        return [list(message.headers) for message in client.read(topic, follow=False)]


def check_every_call(node, expected):
    """Publish twice from new clients in every way, and check the one stored message."""

    async def run(call, topic):
        async with traced(Client, node) as client:
            await call(client, topic)

    for call in BLOCKING:
        topic = uuid.uuid4().hex
        for _ in range(2):
            with traced(sync.Client, node) as client:
                call(client, topic)
        assert stored_headers(node, topic) == [expected], call
    for call in ASYNCHRONOUS:
        topic = uuid.uuid4().hex
        for _ in range(2):
            asyncio.run(run(call, topic))
        assert stored_headers(node, topic) == [expected], call


@pytest.mark.medium
def test_a_message_is_traced_and_its_retry_is_a_duplicate(node, monkeypatch):
    inject = propagate.inject

    def inject_another_format(carrier):
        inject(carrier)
        default_setter.set(carrier, "b3", uuid.uuid4().hex)

    monkeypatch.setattr(propagate, "inject", inject_another_format)
    check_every_call(node, ["traceparent"])
