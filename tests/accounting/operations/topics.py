"""Delete, undelete and grow topics."""

from tests.accounting.context import Context
from tests.accounting.model import Topic
from tests.accounting.operations.registry import Uses, operation

TOPICS_MAX = 4
_PARTITIONS_MAX = 8


@operation(1.5, Uses.USER | Uses.CONVERGED)
def delete_topic(context: Context) -> None:
    """Delete a topic, and often create another one with its name."""
    model = context.model
    topic = context.choose([one for one in model.live_topics if one.readable])
    delete_and_record(context, topic)
    may_create = topic.name in context.user.topics and len(model.topics) < TOPICS_MAX
    if may_create and context.random.random() < 0.6:
        context.create_topic(topic.name)


def delete_and_record(context: Context, topic: Topic) -> None:
    context.client.call("DELETE", f"/v1/topics/{topic.name}", if_repeated=(404,))
    context.log(f"{topic.name} ({topic.id})")
    topic.is_deleted = True
    topic.group_offsets.clear()
    context.model.replies = [one for one in context.model.replies if one.request.topic is not topic]
    for subscription in context.model.subscriptions:
        subscription.lost.excuse_uncounted()


@operation(4, Uses.USER)
def undelete_topic(context: Context) -> None:
    context.undelete_topic(context.choose([one for one in context.model.topics if one.is_deleted]))


@operation(2, Uses.PRODUCER, in_rollback_test=False)
def add_partitions(context: Context) -> None:
    """Add partitions, which moves keys, and publish at once."""
    topics = [one for one in context.model.live_topics if one.partition_count < _PARTITIONS_MAX]
    topic = context.choose(topics)
    context.make_writable(topic)
    topic.has_grown = True
    count = topic.partition_count + context.random.randint(1, 3)
    context.configure_topic(
        topic, partitions=count, force=topic.config.get("cleanup_policy", "delete") != "delete"
    )
    for _ in range(context.random.randint(2, 6)):
        context.publish(topic)
