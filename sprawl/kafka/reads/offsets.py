"""ListOffsets and OffsetForLeaderEpoch: a partition's offsets by boundary, timestamp or epoch.

Both check the client's leader epoch (KIP-320).
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any, Final, NamedTuple

from sprawl._native import KafkaEpochSearch, ListOffsetsRequest
from sprawl.broker.groups.offset_lookups import client_key
from sprawl.broker.pacing import paced
from sprawl.broker.timestamps.search import ScanBudget
from sprawl.common.native_types import KafkaPendingSearch
from sprawl.errors import Unavailable
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode, ProtocolError
from sprawl.kafka.leader_epochs import is_foreign_epoch, leader_epoch
from sprawl.security import rights
from sprawl.security.acls import AclOperation

# The timestamp -2. No other field of a valid request can contain these bytes.
_EARLIEST: Final = (-2).to_bytes(8, signed=True)
# Larger requests come from monitoring tools, which would evict the lookups of consumers.
_RECORDED_TOPICS_MAX: Final = 100


class ListOffsets(NamedTuple):
    """A request, and whether it asks for the earliest offset of some partition."""

    native: ListOffsetsRequest
    wants_earliest: bool


def decode_list_offsets(frame: bytes) -> ListOffsets:
    """Parse a request in native code. Raises ProtocolError if it is malformed."""
    try:
        return ListOffsets(ListOffsetsRequest(frame), _EARLIEST in frame)
    except ValueError as error:
        raise ProtocolError(str(error)) from None


async def list_offsets(call: Call) -> bytes:
    """Check the caller's rights and search by timestamp. Native code finds all other offsets."""
    request: ListOffsetsRequest = call.request.native
    names = dict.fromkeys(request.topic_names())
    checked = () if rights.is_admin(call.principal) else names
    denied = [name async for name in paced(checked) if not _authorize(call, name)]
    if len(names) <= _RECORDED_TOPICS_MAX:
        _record_lookups(call, names.keys() - denied)
    budget = ScanBudget()
    async for search in paced(request.resolve(call.node.engine, denied)):
        try:
            timestamp_ms, offset = await _search(call, search, budget)
        except Unavailable:
            request.fail_search(call.node.engine, search.key, ErrorCode.kafka_storage_error)
        else:
            request.complete_search(call.node.engine, search.key, timestamp_ms, offset)
    return request.encode_response()


def _record_lookups(call: Call, names: Iterable[str]) -> None:
    client = client_key(call.client_id, call.client_host)
    for topic_id, _ in filter(None, map(call.node.engine.topic_id_and_partitions, names)):
        call.node.monitoring.offset_lookups.record(
            client, topic_id, is_earliest=call.request.wants_earliest
        )


async def _search(call: Call, wanted: KafkaPendingSearch, budget: ScanBudget) -> tuple[int, int]:
    """Return a timestamp and an offset, or -1 for both if no record matches. Raises Unavailable."""
    if (topic := call.node.engine.topic_id_and_partitions(wanted.topic)) is None:
        raise Unavailable(f"topic {wanted.topic!r} was deleted")
    partition_id = topic[0], wanted.partition
    search = call.node.storage.timestamps.open_search(
        partition_id, call.request.native.is_read_committed
    )
    if wanted.timestamp_ms is None:
        return await search.find_largest()
    return await search.find_first(wanted.timestamp_ms, budget)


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
    if not (
        rights.may_use_cluster(call.principal, AclOperation.CLUSTER_ACTION)
        or _authorize(call, topic)
    ):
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


def _current_epochs(call: Call, name: str) -> list[int]:
    if (topic := call.node.engine.topics.get(name)) is None:
        return []
    return [leader_epoch(topic["created_ns"], one["epoch"]) for one in topic["partitions"]]


def _authorize(call: Call, topic: str) -> bool:
    """Return whether the caller may see a topic's offsets, and audit a denial."""
    if rights.may_describe(call.principal, topic):
        return True
    call.deny(rights.forbidden(call.principal, f"describe {topic[:256]!r}").detail)
    return False
