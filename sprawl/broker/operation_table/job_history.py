"""List the finished jobs in a subscription's history, and read the result of one."""

import asyncio
import heapq
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta, Raw

from sprawl._native import Engine, KeyQuery
from sprawl.broker.messages.history_record import (
    HISTORY_TASK_HEADER,
    OUTCOME_HEADER,
    HistoryRecord,
    OutcomeName,
    decode_history,
    error_of,
)
from sprawl.broker.messages.lookup import parse_message_id, read_match
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operation_table.row import Execution, Row
from sprawl.broker.operation_table.topics import BY_PARTITION
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.search.job_records import JobRecord
from sprawl.broker.search.key_index import search_index
from sprawl.broker.services import BrokerServices
from sprawl.delivery.state.config import history_topic
from sprawl.limits import MESSAGE_LIST_PAGE_MAX, MESSAGE_LIST_SCAN_S, OFFSET_MAX

FINAL_OUTCOMES: Final[frozenset[OutcomeName]] = frozenset({"acknowledged", "cancelled", "dead"})


class HistoryPosition(NamedTuple):
    """A place in a history topic."""

    partition: int = 0
    offset: int = 0


class ListHistoryOfKey(Operation[tuple[list[bytes], int | None]], tag=143, frozen=True):
    """Return the values of a partition's history records with a key, and the next offset, if any."""

    topic: str
    partition: Annotated[int, Meta(ge=0, le=0xFFFF)]
    key: bytes
    start: Annotated[int, Meta(ge=0, le=OFFSET_MAX)]
    limit: Annotated[int, Meta(ge=1, le=MESSAGE_LIST_PAGE_MAX)]


async def list_finished(
    broker: BrokerServices,
    subscription: str,
    *,
    outcome: OutcomeName | None,
    key: bytes | None,
    task: str | None,
    start: HistoryPosition,
    limit: int,
) -> tuple[list[HistoryRecord], HistoryPosition | None]:
    """Return the final records of jobs in the order of the history, and where to continue.

    It stops after ``MESSAGE_LIST_SCAN_S``, so the list can be empty although more records follow.
    """
    topic, loop = history_topic(subscription), asyncio.get_running_loop()
    _, partitions_count = broker.engine.topic_id_and_partitions(topic) or (0, 0)
    outcomes = FINAL_OUTCOMES if outcome is None else {outcome}
    deadline_s, (partition, offset) = loop.time() + MESSAGE_LIST_SCAN_S, start
    filters = {OUTCOME_HEADER: outcome, HISTORY_TASK_HEADER: task}
    headers = {name: value for name, value in filters.items() if value is not None}
    found: list[HistoryRecord] = []
    while partition < partitions_count:
        if len(found) == limit or loop.time() >= deadline_s:
            return found, HistoryPosition(partition, offset)
        position, left = HistoryPosition(partition, offset), limit - len(found)
        if key is None:
            values, end = await _read_values(broker.operations, topic, position, headers, left)
        else:
            request = ListHistoryOfKey(topic, partition, key, offset, left)
            values, end = await broker.operations.run(request)
        records = (one for one in map(decode_history, values) if one and one.outcome in outcomes)
        found += (
            one
            for one in records
            if task in {None, one.task}
            and one.has_valid_times
            and not is_purged(broker.engine, one)
        )
        partition, offset = (partition + 1, 0) if end is None else (partition, end)
        await asyncio.sleep(0)
    return found, None


async def read_result(broker: BrokerServices, record: JobRecord) -> bytes:
    """Return the JSON of the result that a search has omitted from a history record. Raises Expired."""
    found = await broker.storage.search.read(record.record_id)
    return bytes(entry.result) if (entry := decode_history(found.stored["payload"])) else b""


async def _read_values(
    router: OperationRouter,
    topic: str,
    start: HistoryPosition,
    headers: dict[str, str],
    limit: int,
) -> tuple[list[bytes], int | None]:
    page = await read_partition(router, topic, start.partition, start.offset, headers)
    values = [one.data for one in page.messages[:limit]]
    if len(page.messages) > limit:
        return values, page.messages[limit].offset
    return values, page.next_offset if page.next_offset > start.offset else None


async def _list_history_of_key(
    it: Execution, op: ListHistoryOfKey
) -> tuple[list[bytes], int | None]:
    if (topic := it.broker.engine.topic_id_and_partitions(op.topic)) is None:
        return [], None
    engine, disk, cloud = it.broker.engine, it.broker.disk_waits, it.broker.storage.search.cloud
    start = topic[0], op.partition, op.start
    query = KeyQuery.history_of_key(op.key, start, op.limit + 1)
    offsets, end, is_indexed = await cloud.find_in_next_page(query, start) or ([], None, True)
    if is_indexed:
        end = None
        async for group in search_index(engine, disk, query):
            offsets = heapq.nsmallest(op.limit + 1, {*offsets, *(one[2] for one in group)})
    values = []
    for offset in offsets[: op.limit]:
        found = await read_match(engine, disk, (*start[:2], offset))
        if found is not None and (record := decode_history(found.stored["payload"])) is not None:
            result = record.result if error_of(record.result) else Raw(b"null")
            values.append(msgspec.json.encode(msgspec.structs.replace(record, result=result)))
    return values, offsets[op.limit] if len(offsets) > op.limit else end


def is_purged(engine: Engine, record: HistoryRecord) -> bool:
    """Return whether the message of a record's job was purged, or its topic no longer exists."""
    # A redriven copy outlives a purge of its original, and can then add records.
    if record.redriven or (position := parse_message_id(record.message_id)) is None:
        return False
    if (end := engine.purged_below(position[:2])) is not None:
        return position[2] < end
    # An imported record names a topic of another cluster.
    history = engine.topics.get(history_topic(record.subscription))
    return history is None or "mirror" not in history["config"]


ROWS: Final[tuple[Row[Any], ...]] = (Row(ListHistoryOfKey, BY_PARTITION, _list_history_of_key),)
