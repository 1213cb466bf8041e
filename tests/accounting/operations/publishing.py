"""Publish messages over HTTP."""

from tests.accounting.context import Context
from tests.accounting.kafka_client import KafkaClient
from tests.accounting.model import Topic, Violation
from tests.accounting.operations.registry import Uses, operation

_BATCH_TYPE = "application/vnd.sprawl.messages+json"


@operation(6, Uses.PRODUCER)
def publish(context: Context) -> None:
    """Publish a few messages. Some are requests, to which the consumer replies."""
    topic = context.choose(context.model.live_topics)
    for _ in range(context.random.randint(2, 6)):
        if context.random.random() < 0.4:
            context.publish_request(topic)
        else:
            context.publish(topic)


def publish_burst(context: Context, topic: Topic) -> None:
    """Publish several messages with one key. Evenly drawn keys rarely build up a backlog."""
    key = context.choose("abcd")
    for _ in range(context.random.randint(0, 12)):
        context.publish(topic, key=key)


@operation(2, Uses.PRODUCER)
def publish_delayed(context: Context) -> None:
    topic = context.choose(context.model.live_topics)
    for _ in range(context.random.randint(1, 3)):
        context.publish(topic, delay_s=context.random.choice([0.2, 1, 3_600]))


@operation(2, Uses.USER, in_rollback_test=False)
def resend(context: Context) -> None:
    """Repeat earlier publishes. Nothing that has happened since may make them new messages."""
    messages = [one for topic in context.model.live_topics for one in topic.messages if one.request]
    for message in context.choose_some(messages)[:4]:
        context.log(str(message))
        context.resend(message)


@operation(1, Uses.USER, in_rollback_test=False)
def outwait_dedup_window(context: Context) -> None:
    """Publish a job again after its topic's deduplication window, while the job still waits."""
    model = context.model
    topic = context.choose(
        [one for one in model.live_topics if any(other.reads(one) for other in model.subscriptions)]
    )
    window_s = topic.config.get("dedup_window_s", 600)
    context.configure_topic(topic, dedup_window_s=1)
    message = context.publish(topic, delay_s=context.choose([0, 3_600]))
    context.sleep(context.random.uniform(1.5, 4))
    context.resend(message, "Q5")
    context.configure_topic(topic, dedup_window_s=window_s)
    for one in topic.messages:
        one.request = None


@operation(1, Uses.PRODUCER, in_rollback_test=False)
def reject_publish(context: Context) -> None:
    """Send a batch with an invalid message. The checks find any part of it that is stored."""
    topic = context.choose(context.model.live_topics)
    context.make_writable(topic)
    valid = {"payload": "rejected", "key": "a"}
    invalid = valid | context.choose([{"ttl_s": -1}, {"delay_s": -1}, {"tombstone": True}])
    body = {"messages": [valid, invalid]}
    path, headers = f"{topic.path}/messages?atomic=true", {"Content-Type": _BATCH_TYPE}
    response = context.client.request("POST", path, json=body, headers=headers)
    if not response.is_client_error:
        raise Violation(f"the invalid batch {body} got {response.text}", "G2")


@operation(2, Uses.PRODUCER, in_rollback_test=False)
def produce(context: Context) -> None:
    """Send each batch of an idempotent Kafka producer twice."""
    producer = KafkaClient(context)
    producer.init_producer()
    for _ in range(context.random.randint(1, 3)):
        topic = context.choose(context.model.live_topics)
        context.make_writable(topic)
        batch = producer.draft_batch(topic)
        with context.scheduler.uninterrupted():
            offset = producer.produce(batch)
            producer.record(batch, offset)
        if (repeated := producer.produce(batch)) != offset:
            raise Violation(f"a batch got offset {offset}, and its resend {repeated}", "G6")
