"""Find the records of a job in this node's replicas: its message, copies and history.

Anyone can publish a message with the headers of such a record, so what a record says is only a claim.
``operation_table.job_lookup`` decides which claims to believe.
"""

import heapq
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Any, Final, Literal, cast

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from sprawl._native import Engine, KeyQuery
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.history_record import HistoryRecord, decode_history
from sprawl.broker.messages.lookup import (
    FoundMessage,
    Position,
    TopicFilter,
    existing_topic_name,
    parse_message_id,
    read_match,
    search_index,
)
from sprawl.broker.search.cloud_scan import CloudKeyScan
from sprawl.client.job_ids import (
    HISTORY_ORIGIN_HEADER,
    IDEMPOTENCY_KEY_HEADER,
    JOB_ID_HEADER,
    ORIGIN_HEADER,
    REDRIVE_ORIGIN_HEADER,
)
from sprawl.client.timestamps import milliseconds
from sprawl.common.engine_types import StoredMessage
from sprawl.delivery.state.config import history_topic
from sprawl.errors import Expired
from sprawl.limits import JOB_HISTORY_SHOWN_MAX, KEY_MATCHES_MAX, KIB

# A larger result is read only on request, so that a response to a peer stays small.
_INLINE_RESULT_BYTES_MAX: Final = 4 * KIB
_READS_MAX: Final = 1_024
_MS_NS: Final = 1_000_000


class JobRecord(Struct, frozen=True, array_like=True):
    """A stored record, and the job that it belongs to.

    Attributes:
        kind: A ``copy`` is a dead letter or a redriven copy.
        origin: The broker id of the job's message.
        published_ns: When the job was published or, if the record does not say, a later time.
        subscription: The subscription that a dead letter or a history record names.
        history: The JSON of a ``HistoryRecord``, without its result if ``omits_result``.
        stored: For a ``message``, its ``StoredMessage`` without the payload.
        idempotency_key: For a history record, what a repeat of it has too.
    """

    kind: Literal["message", "copy", "history"]
    record_id: str
    topic: str
    origin: str
    published_ns: int
    append_ns: int
    publisher_id: str | None
    key: str | None
    subscription: str | None = None
    history: bytes = b""
    omits_result: bool = False
    tier: Literal["memory", "disk", "cloud"] = "memory"
    stored: dict[str, Any] | None = None
    idempotency_key: str | None = None

    def as_message(self) -> FoundMessage | None:
        """Return the job's message, if this is that."""
        if self.stored is None or (position := parse_message_id(self.record_id)) is None:
            return None
        stored = cast("StoredMessage", self.stored)
        return FoundMessage(self.record_id, position[1], position[2], self.tier, stored)


class JobRecords(Struct, frozen=True, array_like=True):
    """The result of a search.

    Attributes:
        is_complete: False if some records may be missing, because a slot could not be searched.
        is_current: False if a new leader may not have made its last records visible yet.
        unindexed_until_ns: Records that were appended until then are found only by a scan.
    """

    records: list[JobRecord]
    is_complete: bool = True
    is_current: bool = True
    unindexed_until_ns: int = 0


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


def publisher_id_of(found: FoundMessage) -> str | None:
    """Return the id that a job's publisher gave it, from its message or a copy of that."""
    headers = dict(found.stored["headers"])
    is_copy = ORIGIN_HEADER in headers or REDRIVE_ORIGIN_HEADER in headers
    key = headers.get(IDEMPOTENCY_KEY_HEADER) if is_copy else found.stored.get("idempotency_key")
    return _text(headers.get(JOB_ID_HEADER, key))


def origin_topic(engine: Engine, record: JobRecord) -> str | None:
    """Return the topic of a record's job, or None if it no longer exists."""
    position = parse_message_id(record.origin)
    return None if position is None else existing_topic_name(engine, position[0])


async def find_local_records(
    engine: Engine, disk: DiskWaits, job_id: str, is_wanted: TopicFilter, scanned: list[Position]
) -> list[JobRecord]:
    """Return the newest records of the jobs that have an id and were published to a wanted topic.

    ``scanned`` has the matches that the index lacks.
    """

    async def search() -> AsyncGenerator[Sequence[Position]]:
        async with aclosing(search_index(engine, disk, KeyQuery.job_records(job_id))) as indexed:
            async for group in indexed:
                yield group
        yield scanned

    named = parse_message_id(job_id)
    named_topic = None if named is None else existing_topic_name(engine, named[0])
    # Another job can have a broker id as its publisher's id, but must not take it over.
    is_broker_id = named_topic is not None and is_wanted(named_topic)
    records: list[JobRecord] = []
    seen: set[Position] = set()
    counts = Counter[tuple[int, int]]()
    # Per partition, the time before which it has no record of the newest job.
    since_ns: dict[tuple[int, int], int] = {}
    finished: set[tuple[int, int]] = set()
    async with aclosing(search()) as groups:
        async for group in groups:
            for position in sorted(set(group) - seen, reverse=True):
                if (partition := position[:2]) in finished:
                    continue
                if len(seen) == _READS_MAX:
                    return records
                seen.add(position)
                record = await _read_record(engine, disk, position)
                topic = None if record is None else origin_topic(engine, record)
                if record is None or topic is None or not is_wanted(topic):
                    continue
                if is_broker_id and record.origin != job_id:
                    continue
                records.append(record)
                counts[partition] += 1
                is_history = record.kind == "history"
                count_max = JOB_HISTORY_SHOWN_MAX if is_history else KEY_MATCHES_MAX
                newest_ns = since_ns.setdefault(partition, record.published_ns)
                is_past = record.published_ns < newest_ns and record.append_ns < newest_ns
                if counts[partition] >= count_max or (is_history and is_past):
                    finished.add(partition)
    return records


async def list_history_of_key(
    cloud: CloudKeyScan, key: bytes, start: Position, count_max: int
) -> tuple[list[bytes], int | None]:
    """Return the history records with a message key in a local partition, from ``start`` on.

    They are in offset order and lack their results. Also return the offset at which to continue.
    """
    engine, disk = cloud.engine, cloud.disk
    query = KeyQuery.history_of_key(key, start, count_max + 1)
    offsets, end, is_indexed = await cloud.find_in_next_page(query, start) or ([], None, True)
    if is_indexed:
        end = None
        async for group in search_index(engine, disk, query):
            offsets = heapq.nsmallest(count_max + 1, {*offsets, *(one[2] for one in group)})
    found = [await _read_record(engine, disk, (*start[:2], one)) for one in offsets[:count_max]]
    values = [one.history for one in found if one is not None and one.kind == "history"]
    return values, offsets[count_max] if len(offsets) > count_max else end


async def _read_record(engine: Engine, disk: DiskWaits, position: Position) -> JobRecord | None:
    try:
        found = await read_match(engine, disk, "", position, lambda _: True)
    except Expired:
        return None
    if found is None or (record := _describe(found)) is None:
        return None
    if record.kind != "history":
        return record
    history = decode_history(record.history)
    return None if history is None or is_purged(engine, history) else record


def _describe(found: FoundMessage) -> JobRecord | None:
    """Classify a record by its headers, as ``batch/lookup_ids.rs`` does."""
    stored, headers = found.stored, dict(found.stored["headers"])
    record = JobRecord(
        "message",
        found.message_id,
        stored["topic"],
        origin=found.message_id,
        published_ns=stored["append_ns"],
        append_ns=stored["append_ns"],
        publisher_id=publisher_id_of(found),
        key=_text(stored["key"]),
    )
    if origin := _text(headers.get(ORIGIN_HEADER, headers.get(REDRIVE_ORIGIN_HEADER))):
        subscription = _text(headers.get("dead-letter-subscription"))
        return replace(record, kind="copy", origin=origin, subscription=subscription)
    if HISTORY_ORIGIN_HEADER not in headers:
        return replace(record, tier=found.tier, stored={**stored, "payload": b""})
    if (history := decode_history(stored["payload"])) is None:
        return None
    omits_result = len(stored["payload"]) > _INLINE_RESULT_BYTES_MAX and bool(history.result)
    return replace(
        record,
        kind="history",
        origin=history.message_id,
        published_ns=milliseconds(history.published_at or history.ended_at) * _MS_NS,
        publisher_id=history.id,
        subscription=history.subscription,
        history=msgspec.json.encode(replace(history, result=Raw(b"null")))
        if omits_result
        else stored["payload"],
        omits_result=omits_result,
        idempotency_key=stored.get("idempotency_key"),
    )


def _text(value: str | bytes | None) -> str | None:
    return value if isinstance(value, str) else None
