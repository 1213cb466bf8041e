"""ListOffsets: a partition's boundary offsets, or the offset of a record by its timestamp."""

from collections import Counter
from typing import Final

from sprawl._native import KafkaOffsetSearch
from sprawl.broker.pacing import paced
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.kafka.time_index import TimeIndexes
from sprawl.kafka.time_search import ScanBudget, TimeSearch
from sprawl.security import rights

_LATEST: Final = -1
_EARLIEST: Final = -2
_MAX_TIMESTAMP: Final = -3
_EARLIEST_LOCAL: Final = -4
_LATEST_TIERED: Final = -5
# The API version that introduced each special timestamp.
_VERSION_MIN: Final = {
    _LATEST: 1,
    _EARLIEST: 1,
    _MAX_TIMESTAMP: 7,
    _EARLIEST_LOCAL: 8,
    _LATEST_TIERED: 9,
}


async def list_offsets(indexes: TimeIndexes, call: Call) -> Fields:
    """Resolve a timestamp in each requested partition. As in Kafka, a repeated one is an error."""
    counts = Counter(
        (topic.name, one.partition_index)
        for topic in call.request.topics
        for one in topic.partitions
    )
    topics, budget = [], ScanBudget()
    async for topic in paced(call.request.topics):
        partitions = []
        async for partition in paced(topic.partitions):
            number = partition.partition_index
            code, timestamp, offset = ErrorCode.invalid_request, -1, -1
            if counts[topic.name, number] == 1:
                try:
                    timestamp, offset = await _resolve(
                        call, topic.name, number, partition.timestamp, indexes, budget
                    )
                    code = ErrorCode.none
                except Rejected as error:
                    code = error.code
            found = {"error_code": code, "timestamp": timestamp, "offset": offset}
            partitions.append(found | {"partition_index": number})
        topics.append({"name": topic.name, "partitions": partitions})
    return {"topics": topics}


async def _resolve(
    call: Call, topic: str, partition: int, wanted: int, indexes: TimeIndexes, budget: ScanBudget
) -> tuple[int, int]:
    """Return a timestamp and an offset, with -1 for either if there is none. Raises Rejected."""
    if not rights.may_describe(call.principal, topic):
        call.deny(rights.forbidden(call.principal, f"describe {topic[:256]!r}").detail)
        raise Rejected(ErrorCode.topic_authorization_failed)
    if wanted < 0 and call.version < _VERSION_MIN.get(wanted, call.version + 1):
        raise Rejected(ErrorCode.unsupported_version)
    code, history, earliest, cloud_end, latest = KafkaOffsetSearch.partition_offsets(
        call.node.engine, topic, partition
    )
    if code:
        raise Rejected(ErrorCode(code))
    boundaries = {
        _LATEST: latest,
        _EARLIEST: earliest,
        _EARLIEST_LOCAL: max(earliest, cloud_end),
        _LATEST_TIERED: cloud_end - 1,
    }
    if wanted in boundaries:
        return -1, boundaries[wanted]
    with indexes.use((history, partition)) as index:
        index.trim(earliest)
        search = TimeSearch(call.node, topic, partition, latest, index)
        if wanted == _MAX_TIMESTAMP:
            return await search.find_largest()
        return await search.find_first(wanted, budget)
