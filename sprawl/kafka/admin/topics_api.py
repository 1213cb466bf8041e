"""Handle the requests that create, grow, truncate and delete topics."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

from sprawl.broker.pacing import paced
from sprawl.kafka.admin import topic_configs
from sprawl.kafka.admin.topic_client import TopicClient, topic_outcome
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import PARTITIONS_MAX, REPLICAS_WANTED_COUNT

_USE_DEFAULT: Final = -1
_END_OFFSET: Final = -1


async def create_topics(call: Call) -> Fields:
    """Create topics. They use Kafka's partitioner, so that HTTP publishes place keys alike."""
    return {"topics": await _for_each_topic(call, _create)}


async def create_partitions(call: Call) -> Fields:
    """Add partitions to topics."""
    return {"results": await _for_each_topic(call, _grow)}


async def delete_topics(call: Call) -> Fields:
    """Delete topics. The HTTP API can restore them during the grace period."""

    async def delete(name: str) -> None:
        await TopicClient(call, name).delete()

    names = paced(dict.fromkeys(call.request.topic_names))
    return {
        "responses": [{"name": name} | await topic_outcome(delete(name)) async for name in names]
    }


async def delete_records(call: Call) -> Fields:
    """Remove the records below an offset in each named partition."""
    results = await _for_each_topic(call, _truncate)
    requests = {topic.name: topic for topic in call.request.topics}
    for result in results:
        partitions = requests[result["name"]].partitions
        failed = [_truncated(one.partition_index, result["error_code"]) for one in partitions]
        result.setdefault("partitions", failed)
    return {"topics": results}


async def list_partition_reassignments(_call: Call) -> Fields:
    """Report that no client has started a reassignment. ``kafka-topics --describe`` asks."""
    return {"error_code": ErrorCode.none, "topics": []}


def replicas_count(call: Call) -> int:
    """Return the number of replicas that a new topic gets."""
    return min(REPLICAS_WANTED_COUNT, len(call.node.view.cluster.slots([0])[0].replicas))


async def _for_each_topic(
    call: Call, change: Callable[[Call, TopicClient, Any], Awaitable[Fields | None]]
) -> list[Fields]:
    counts = Counter(topic.name for topic in call.request.topics)

    async def apply(request: Any) -> Fields | None:
        if counts[request.name] > 1:
            raise Rejected(ErrorCode.invalid_request, "the request names the topic more than once")
        topic = TopicClient(call, request.name)
        topic.require_admin()
        if getattr(request, "assignments", None):
            detail = "Sprawl places replicas automatically; omit the replica assignment"
            raise Rejected(ErrorCode.invalid_replica_assignment, detail)
        return await change(call, topic, request)

    requests = {topic.name: topic for topic in call.request.topics}
    return [
        {"name": name} | await topic_outcome(apply(one))
        async for name, one in paced(requests.items())
    ]


async def _create(call: Call, topic: TopicClient, request: Any) -> Fields:
    await topic.require_absent()
    if (partitions := request.num_partitions) == _USE_DEFAULT:
        partitions = call.node.view.settings.kafka_num_partitions
    _check_partitions(partitions, 1)
    replicas, factor = replicas_count(call), request.replication_factor
    if factor != _USE_DEFAULT and not 1 <= factor <= replicas:
        detail = f"replication factor {factor} is not available; this cluster provides {replicas}"
        raise Rejected(ErrorCode.invalid_replication_factor, detail)
    settings = topic_configs.to_settings({one.name: one.value for one in request.configs}, replicas)
    stored = await topic.put(
        "create", settings | {"partitions": partitions, "partitioner": "murmur2"}
    )
    return {
        "num_partitions": partitions,
        "replication_factor": replicas,
        "configs": topic_configs.describe(stored, replicas),
    }


async def _grow(_call: Call, topic: TopicClient, request: Any) -> None:
    _check_partitions(request.count, (await topic.config())["partitions"] + 1)
    await topic.put("update", {"partitions": request.count})


def _check_partitions(count: int, minimum: int) -> None:
    if not minimum <= count <= PARTITIONS_MAX:
        detail = f"the new partition count must be from {minimum} to {PARTITIONS_MAX}, not {count}"
        raise Rejected(ErrorCode.invalid_partitions, detail)


async def _truncate(_call: Call, topic: TopicClient, request: Any) -> Fields:
    if (await topic.config())["cleanup_policy"] == "compact":
        raise Rejected(ErrorCode.policy_violation)
    current = await topic.offsets()
    below, results = [0] * len(current.partitions), []
    for number, wanted in {one.partition_index: one.offset for one in request.partitions}.items():
        if not 0 <= number < len(below):
            results.append(_truncated(number, ErrorCode.unknown_topic_or_partition))
        elif not _END_OFFSET <= wanted <= (known := current.partitions[number]).high_offset:
            results.append(_truncated(number, ErrorCode.offset_out_of_range))
        else:
            below[number] = known.high_offset if wanted == _END_OFFSET else wanted
            results.append(_truncated(number, ErrorCode.none, max(below[number], known.low_offset)))
    if any(below):
        await topic.purge(current.topic_id, below)
    return {"partitions": results}


def _truncated(partition: int, code: ErrorCode, start_offset: int = -1) -> Fields:
    return {"partition_index": partition, "error_code": code, "low_watermark": start_offset}
