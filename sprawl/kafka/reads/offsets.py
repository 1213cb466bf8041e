"""ListOffsets and OffsetForLeaderEpoch: a partition's offsets by boundary, timestamp or epoch.

Both check the client's leader epoch (KIP-320).
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from sprawl._native import KafkaEpochSearch, KafkaOffsetSearch
from sprawl.broker.pacing import paced
from sprawl.errors import Unavailable
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.leader_epochs import is_foreign_epoch, leader_epoch
from sprawl.kafka.reads.time_index import TimeIndexes
from sprawl.kafka.reads.time_search import ScanBudget, TimeSearch
from sprawl.kafka.rejection import Rejected
from sprawl.security import rights

_LATEST_TIMESTAMP: Final = -1
_EARLIEST_TIMESTAMP: Final = -2
_MAX_TIMESTAMP: Final = -3
_EARLIEST_LOCAL: Final = -4
_LATEST_TIERED: Final = -5
# The API version that introduced each special timestamp.
_VERSION_MIN: Final = {
    _LATEST_TIMESTAMP: 1,
    _EARLIEST_TIMESTAMP: 1,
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
    is_read_committed = getattr(call.request, "isolation_level", 0) != 0
    offsets = KafkaOffsetSearch.partition_offsets(
        call.node.engine, topic, partition, is_read_committed=is_read_committed
    )
    if offsets.error_code:
        raise Rejected(ErrorCode(offsets.error_code))
    boundaries = {
        _LATEST_TIMESTAMP: offsets.latest,
        _EARLIEST_TIMESTAMP: offsets.earliest,
        _EARLIEST_LOCAL: max(offsets.earliest, offsets.cloud_end),
        _LATEST_TIERED: offsets.cloud_end - 1,
    }
    if wanted in boundaries:
        return -1, boundaries[wanted]
    with indexes.use((offsets.history, partition, is_read_committed)) as index:
        index.trim(offsets.earliest)
        search = TimeSearch(call.node, topic, partition, offsets.latest, index, is_read_committed)
        if wanted == _MAX_TIMESTAMP:
            return await search.find_largest()
        return await search.find_first(wanted, budget)


async def offset_for_leader_epoch(call: Call) -> Fields:
    """Return where each requested epoch ends, which tells a consumer if its position is valid."""
    found: dict[tuple[str, int, int, int], Fields] = {}
    # The lookup takes time in proportion to the partitions, and a request can repeat a topic.
    epochs_of = cache(partial(_current_epochs, call))
    topics = []
    async for topic in paced(call.request.topics):
        partitions = []
        async for one in paced(topic.partitions):
            key = topic.topic, one.partition, one.current_leader_epoch, one.leader_epoch
            if key not in found:
                end = await _find_end(call, topic.topic, epochs_of, one)
                found[key] = end | {"partition": one.partition}
            partitions.append(found[key])
        topics.append({"topic": topic.topic, "partitions": partitions})
    return {"topics": topics}


async def _find_end(
    call: Call, topic: str, epochs_of: Callable[[str], list[int]], wanted: Any
) -> Fields:
    if not rights.may_describe(call.principal, topic):
        call.deny(rights.forbidden(call.principal, f"describe {topic[:256]!r}").detail)
        return {"error_code": ErrorCode.topic_authorization_failed}
    # A foreign epoch ends where the current one does. If it ended before the first batch, a consumer
    # that starts from a commit with that epoch would rewind to the start of the log.
    searched, epochs = wanted.leader_epoch, epochs_of(topic)
    if 0 <= wanted.partition < len(epochs) and is_foreign_epoch(searched, epochs[wanted.partition]):
        searched = epochs[wanted.partition]
    search = KafkaEpochSearch(
        call.node.engine, topic, wanted.partition, wanted.current_leader_epoch, searched
    )
    while (found := search.step(call.node.view.now_ns())) is None:
        await asyncio.sleep(0)
        if (want := search.want) is not None:
            try:
                search.feed(await call.node.disk_waits.page(want))
            except Unavailable:
                return {"error_code": ErrorCode.kafka_storage_error}
    code, epoch, offset = found
    if searched != wanted.leader_epoch:
        epoch = min(epoch, wanted.leader_epoch)
    return {"error_code": ErrorCode(code), "leader_epoch": epoch, "end_offset": offset}


async def list_offsets_with_epochs(indexes: TimeIndexes, call: Call) -> Fields:
    """Serve ListOffsets, fence clients with another leader epoch, and add the current one."""
    response = await list_offsets(indexes, call)
    if call.version < 4:
        return response
    epochs: dict[str, list[int]] = {}
    async for topic, results in paced(zip(call.request.topics, response["topics"], strict=True)):
        for wanted, result in zip(topic.partitions, results["partitions"], strict=True):
            if not result.get("error_code"):
                if topic.name not in epochs:
                    epochs[topic.name] = _current_epochs(call, topic.name)
                result.update(_check_epoch(epochs[topic.name], wanted, result))
    return response


def _current_epochs(call: Call, name: str) -> list[int]:
    if (topic := call.node.engine.topic_get(name)) is None:
        return []
    return [leader_epoch(topic["created_ns"], one["epoch"]) for one in topic["partitions"]]


def _check_epoch(epochs: list[int], wanted: Any, result: Fields) -> Fields:
    """Apply the rule of ``Epochs::check`` in native code, where -1 and 0 mean no epoch."""
    if wanted.partition_index >= len(epochs):
        code = ErrorCode.unknown_topic_or_partition
    elif wanted.current_leader_epoch in (-1, 0, current := epochs[wanted.partition_index]):
        return {"leader_epoch": current if result["offset"] >= 0 else -1}
    elif wanted.current_leader_epoch < current:
        code = ErrorCode.fenced_leader_epoch
    else:
        code = ErrorCode.unknown_leader_epoch
    return {"error_code": code, "offset": -1, "timestamp": -1}
