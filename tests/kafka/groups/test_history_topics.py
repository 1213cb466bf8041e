"""Kafka clients cannot write to a job history, and their patterns skip it."""

import asyncio

import aiokafka
import httpx
import pytest
from confluent_kafka import Producer

from tests.support.api.job_history import HistoryQueue
from tests.support.kafka.deployment import TIMEOUT_S, eventually, unique


@pytest.fixture
def shop(sprawl):
    """A prefix with the history ``mailer.history``, and the application's topic ``own.history``."""
    prefix = unique("shop")
    with httpx.Client(base_url=sprawl.nodes[0].url, timeout=TIMEOUT_S) as http:
        queue = HistoryQueue(http, f"{prefix}.mailer")
        queue.publish("job")
        queue.settle("ack", queue.pull())
        queue.records(1)
    sprawl.call("PUT", f"/v1/topics/{prefix}.own.history", json={}).raise_for_status()
    return prefix


def test_a_produce_is_rejected_with_its_cause(sprawl, shop):
    errors, producer = {}, Producer(sprawl.config)
    sprawl.call("PUT", f"/v1/subscriptions/{shop}.idle", json={"topics": [shop], "history": True})
    for name in ("mailer", "idle", "own"):
        producer.produce(
            f"{shop}.{name}.history",
            "message",
            on_delivery=lambda error, _, name=name: errors.update({name: error and error.name()}),
        )
    assert producer.flush(TIMEOUT_S) == 0
    assert errors == {"mailer": "TOPIC_EXCEPTION", "idle": "TOPIC_EXCEPTION", "own": None}


@pytest.mark.parametrize(
    ("regex", "config", "names"),
    [
        (".*", {"group_protocol": "consumer"}, {"mailer", "own.history"}),
        ("m.*history", {"group_protocol": "consumer"}, {"mailer.history"}),
        # In a classic group, librdkafka also matches internal topics.
        ("m.*", {}, {"mailer", "mailer.history"}),
        ("m.*", {"topic_blacklist": r".*\.history$"}, {"mailer"}),
    ],
)
def test_the_regular_expressions_of_librdkafka(sprawl, shop, regex, config, names):
    consumer = sprawl.consumer(unique("g"), **config)
    consumer.subscribe([rf"^{shop}\.{regex}"])
    assigned = eventually(lambda: (consumer.poll(0.1), consumer.assignment())[1])
    assert {one.topic.removeprefix(f"{shop}.") for one in assigned} == names


async def test_a_classic_consumer_skips_a_history_unless_it_names_it(sprawl, shop):
    async def subscribed(**subscription):
        consumer = aiokafka.AIOKafkaConsumer(
            group_id=unique("g"), bootstrap_servers=sprawl.address(), auto_offset_reset="earliest"
        )
        consumer.subscribe(**subscription)
        async with asyncio.timeout(TIMEOUT_S), consumer:
            await consumer.getone()
            return {one.topic.removeprefix(f"{shop}.") for one in consumer.assignment()}

    assert await subscribed(pattern=rf"^{shop}\..*") == {"mailer", "own.history"}
    assert await subscribed(topics=[f"{shop}.mailer.history"]) == {"mailer.history"}
