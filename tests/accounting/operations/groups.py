"""Commit and reset the offsets of consumer groups."""

from tests.accounting.context import Context
from tests.accounting.kafka_client import KafkaClient
from tests.accounting.model import Topic, Violation
from tests.accounting.operations.registry import Uses, operation


@operation(1.5, Uses.CONSUMER)
def reset_group(context: Context) -> None:
    """Move a consumer group to a message. A preview of another reset must change nothing."""
    client, topic = context.client, context.choose(context.model.live_topics)
    target = context.choose([one for one in topic.readable if not one.removable_by])
    path = f"{topic.group_path}/offsets:reset"
    body = {"topic": topic.name, "partitions": [target.partition]}
    client.call("POST", path, body | {"to": f"offset:{target.offset}"})
    context.log(str(target))
    topic.group_offsets[target.partition], topic.has_had_group = target.offset, True
    body["to"] = "time:2000-01-01"
    (found,) = client.call("POST", f"{path}?dry_run=true", body)["offsets"]
    if not found["offset"] <= found["previous_offset"] == target.offset < found["end_offset"]:
        raise Violation(f"after a reset to {target}, the preview of {body} is {found}", "G7")
    body = {"topic": topic.name, "partitions": [target.partition], "shift_by": 1}
    (found,) = client.call("POST", f"{path}?dry_run=true", body)["offsets"]
    if found["offset"] != target.offset + 1:
        raise Violation(f"after a reset to {target}, the preview of {body} is {found}", "G7")


@operation(3, Uses.USER | Uses.CONVERGED, in_rollback_test=False)
def consume_in_group(context: Context) -> None:
    """Join a Kafka group, read each partition from its committed offset, and commit some."""
    topic, consumer = context.choose(context.model.live_topics), KafkaClient(context)
    topic.has_had_group = True
    consumer.join_group(topic)
    committed = consumer.fetch_offsets(topic)
    if not committed.items() >= topic.group_offsets.items():
        raise Violation(f"{topic.group} has {committed}, expected {topic.group_offsets}", "G7")
    for partition in range(topic.partition_count):
        start = committed.get(partition, 0)
        records = consumer.read(topic, partition, start)
        context.log(f"{topic.name}/{partition} from {start}: {records}")
        _check_records(topic, partition, start, records)
        if records:
            offset = context.choose(list(records)) + 1
            consumer.commit_offset(topic, partition, offset)
            topic.group_offsets[partition] = offset
    consumer.leave_group(topic)


@operation(1, Uses.USER | Uses.CONVERGED, in_rollback_test=False)
def migrate_group(context: Context) -> None:
    """Convert a running group to the consumer protocol and back. It must keep its offsets."""
    topic = context.choose(context.model.live_topics)
    classic, consumer = KafkaClient(context), KafkaClient(context)
    topic.has_had_group = True
    classic.join_group(topic)
    consumer.join_with_consumer_protocol(topic)
    if not classic.must_rejoin(topic):
        raise Violation(f"the classic member of {topic.group} is not told of the conversion")

    def is_divided() -> bool:
        classic.join_group(topic)
        consumer.join_with_consumer_protocol(topic)
        if len(classic.assigned | consumer.assigned) == topic.partition_count:
            return True
        # A restore can bring back a member of an earlier step.
        return context.client.call("GET", topic.group_path)["members_count"] > 2

    context.wait_until(f"the members of {topic.group} have all partitions", is_divided)
    context.log(f"{topic.group}: classic {classic.assigned}, consumer {consumer.assigned}")
    if shared := classic.assigned & consumer.assigned:
        raise Violation(f"two members of {topic.group} have the partitions {shared}")
    consumer.leave_group(topic)
    classic.join_group(topic)
    if not (committed := classic.fetch_offsets(topic)).items() >= topic.group_offsets.items():
        raise Violation(f"{topic.group} has {committed}, expected {topic.group_offsets}", "G7")
    classic.leave_group(topic)


def _check_records(topic: Topic, partition: int, start: int, records: dict[int, str]) -> None:
    messages = [one for one in topic.messages if one.partition == partition and one.offset >= start]
    required = {one.offset: one.payload for one in messages if not one.removable_by}
    # Kafka's fetches return whole batches, and a TTL or compaction may leave part of one.
    allowed = {one.offset: one.payload for one in messages if not one.removed_by or one.is_hole}
    if not required.items() <= records.items() <= allowed.items():
        invariant = "G2" if required.items() <= records.items() else "G3"
        raise Violation(f"a fetch returns {records}, expected {required}", invariant)


@operation(1, Uses.CONSUMER, in_rollback_test=False)
def delete_group(context: Context) -> None:
    topic = context.choose([one for one in context.model.live_topics if one.group_offsets])
    context.client.call("DELETE", topic.group_path, if_repeated=(404,))
    context.log(topic.group)
    topic.group_offsets.clear()
