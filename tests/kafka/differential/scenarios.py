"""Fixed sequences of requests for states that random sequences rarely reach."""

from datetime import timedelta

from sprawl.limits import OFFSET_METADATA_BYTES_MAX
from tests.kafka.differential.request_model import Request, topic_fields
from tests.kafka.differential.topic_requests import valid_topics
from tests.support.kafka.wire import batch

_TIMEOUT = timedelta(seconds=30)


def _offset_fields(choose, metadata="", generation=-1):
    partition = {"partition_index": 0, "committed_offset": 1, "committed_metadata": metadata}
    return {
        "group_id": choose.groups[0],
        "generation_id": generation,
        "generation_id_or_member_epoch": generation,
        "topics": [{"name": choose.topics[0], "partitions": [partition]}],
    }


def _inspect_and_delete_group(choose):
    """Yield requests whose responses depend on whether the group exists."""
    for _ in range(2):
        yield Request("offset_commit", 4, _offset_fields(choose, generation=1))
        yield Request("offset_delete", 0, _offset_fields(choose))
        yield Request("list_groups", 5, {})
        yield Request("describe_groups", 5, {"groups": choose.groups})
        yield Request("delete_groups", 2, {"groups_names": choose.groups})


def rejected_first_commit(choose):
    yield Request("create_topics", 7, valid_topics(choose))
    yield Request("offset_commit", 7, _offset_fields(choose, "m" * (OFFSET_METADATA_BYTES_MAX + 1)))
    # Kafka writes no record for the new group, and lists it only after its next write.
    yield Request("offset_commit", 7, _offset_fields(choose) | {"group_id": choose.groups[1]})
    yield from _inspect_and_delete_group(choose)


def deleted_last_offset(choose):
    yield Request("create_topics", 7, valid_topics(choose))
    yield Request("offset_commit", 7, _offset_fields(choose))
    yield Request("offset_delete", 0, _offset_fields(choose))
    yield from _inspect_and_delete_group(choose)


def fetch_from_recreated_topic(choose):
    topic = topic_fields(choose.topics[0])
    data = [topic | {"partition_data": [{"index": 0, "records": batch(b"value")}]}]
    partition = {"partition": 0, "fetch_offset": 1, "partition_max_bytes": 1 << 20}
    for _ in range(2):
        yield Request("create_topics", 7, valid_topics(choose))
        yield Request("produce", 9, {"acks": -1, "timeout": _TIMEOUT, "topic_data": data})
        yield Request("fetch", 14, {"topics": [topic | {"partitions": [partition]}]})
        yield Request("delete_topics", 5, {"topic_names": choose.topics, "timeout": _TIMEOUT})


def delete_compacted_records(choose):
    fields = valid_topics(choose)
    fields["topics"][0]["configs"] = [{"name": "cleanup.policy", "value": "compact"}]
    yield Request("create_topics", 7, fields)
    partitions = [{"partition_index": at, "offset": at} for at in range(3)]
    topics = [{"name": choose.topics[0], "partitions": partitions}]
    yield Request("delete_records", 2, {"topics": topics, "timeout": _TIMEOUT})


SCENARIOS = (
    rejected_first_commit,
    deleted_last_offset,
    fetch_from_recreated_topic,
    delete_compacted_records,
)
