"""List the finished jobs in a subscription's history, and read the result of one."""

import asyncio
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from sprawl.broker.messages.history_record import (
    OUTCOME_HEADER,
    HistoryRecord,
    OutcomeName,
    decode_history,
)
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operation_table.row import Execution, Row
from sprawl.broker.operation_table.topics import BY_PARTITION
from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.search.job_records import JobRecord, is_purged, list_history_of_key
from sprawl.broker.services import BrokerServices
from sprawl.delivery.state.config import history_topic
from sprawl.errors import Expired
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
    found: list[HistoryRecord] = []
    while partition < partitions_count:
        if len(found) == limit or loop.time() >= deadline_s:
            return found, HistoryPosition(partition, offset)
        position, left = HistoryPosition(partition, offset), limit - len(found)
        if key is None:
            values, end = await _read_values(broker.operations, topic, position, outcome, left)
        else:
            request = ListHistoryOfKey(topic, partition, key, offset, left)
            values, end = await broker.operations.run(request)
        records = (one for one in map(decode_history, values) if one and one.outcome in outcomes)
        found += (one for one in records if not is_purged(broker.engine, one))
        partition, offset = (partition + 1, 0) if end is None else (partition, end)
        await asyncio.sleep(0)
    return found, None


async def read_result(router: OperationRouter, record: JobRecord) -> bytes:
    """Return the JSON of the result in a history record, which is empty without one."""
    value = record.history
    if record.omits_result and (position := parse_message_id(record.record_id)):
        page = await read_partition(router, record.topic, *position[1:])
        if not page.messages or page.messages[0].id != record.record_id:
            raise Expired(f"the result of job {record.origin} has expired", code="message_expired")
        value = page.messages[0].data
    return bytes(entry.result) if (entry := decode_history(value)) else b""


async def _read_values(
    router: OperationRouter,
    topic: str,
    start: HistoryPosition,
    outcome: OutcomeName | None,
    limit: int,
) -> tuple[list[bytes], int | None]:
    headers = {} if outcome is None else {OUTCOME_HEADER: outcome}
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
    start = topic[0], op.partition, op.start
    return await list_history_of_key(it.broker.storage.search.cloud, op.key, start, op.limit)


ROWS: Final[tuple[Row[Any], ...]] = (Row(ListHistoryOfKey, BY_PARTITION, _list_history_of_key),)
