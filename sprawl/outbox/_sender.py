"""The relay's requests to the broker."""

import time
from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.parse import quote

from msgspec import Struct, structs

from sprawl.client.backend import encode_batch
from sprawl.client.caller import Caller
from sprawl.client.codec import headers_of
from sprawl.client.delay import with_delay
from sprawl.client.http import Request
from sprawl.client.job_batches import JobBatches, send_submission
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.partitions import Partitions
from sprawl.client.placed import placed_of
from sprawl.client.publish import option_headers
from sprawl.client.reader import Reader
from sprawl.client.replacement import replacement_headers
from sprawl.client.routing import partition_of
from sprawl.client.topics import TopicDetails
from sprawl.client.urls import path_segment
from sprawl.client.validation import to_bytes
from sprawl.errors import Conflict, Expired, InvalidRequest, NotAllowed, NotFound, SprawlError
from sprawl.outbox._row import REQUEST_ID_HEADER, Attempt, Row, check_topic_name, is_topic_name

# A node recognizes a resend for this long, whatever the topic's window is.
_RESEND_WINDOW_S: Final = 120
_RESEND_AGE_S_MAX: Final = 65_535
# The time that a request may take to reach the partition's leader.
_TRANSIT_S: Final = 40


class Search(NamedTuple):
    """The ids of the rows that a partition has, and the last offset that it lacks, or -1."""

    found: set[int]
    last_missing_offset: int


class _StoredJob(Struct):
    at: str | None = None


def choose_partition(row: Row, topic: TopicDetails | None) -> int:
    """Choose a row's partition as a node would."""
    if (number := row.options.partition) is not None or topic is None:
        return number or 0
    if len(topic.partitions) == 1:
        return 0
    if row.key is None:
        return partition_of(row.job_id.encode(), len(topic.partitions))
    partitioner = topic.config.get("partitioner", "xxh3")
    return partition_of(to_bytes(row.key), len(topic.partitions), partitioner)


def plan_attempt(topic: TopicDetails | None, partition: int, now_s: float) -> Attempt:
    """Note where a partition ends before a publish."""
    if topic is None:
        return Attempt(now_s, "", partition, 0, _RESEND_WINDOW_S)
    offset = _end_offset(topic, partition)
    return Attempt(now_s, topic.topic_id, partition, offset, _window_s(topic))


def _end_offset(topic: TopicDetails, partition: int) -> int:
    """Return 0 for a partition that a row names, and the topic does not have."""
    return topic.partitions[partition].high_offset if partition < len(topic.partitions) else 0


def is_remembered(attempt: Attempt, topic: TopicDetails | None, now_s: float) -> bool:
    """Return whether the broker is certain to recognize a resend of an attempt.

    A job batch has no ``topic``. A node also keeps one that has ended for at least the resend window.
    """
    window_s = min(attempt.window_s, _window_s(topic), _RESEND_AGE_S_MAX)
    return 0 <= now_s - attempt.time_s < window_s - _TRANSIT_S


def _window_s(topic: TopicDetails | None) -> int:
    return max(_RESEND_WINDOW_S, 0 if topic is None else topic.config.get("dedup_window_s", 0))


def is_rejection(error: SprawlError, row: Row) -> bool:
    """Return whether a message caused the error, so that others for its topic may succeed."""
    is_final = not error.retryable and error.outcome == "none"
    if row.options.job_batch and error.status == 403:
        return is_final  # Its subscription's other job batches may have other topics.
    if error.code == "durability_unavailable":
        return is_final and row.options.durability is not None
    return is_final and error.status in (400, 409, 412, 413) and error.code != "mirror_read_only"


class Sender:
    """Publishes rows, and looks for the messages of earlier attempts."""

    def __init__(self, caller: Caller) -> None:
        self._caller: Final = caller

    async def describe(self, topic: str, query: str = "") -> TopicDetails | None:
        """Return a topic's current offsets and settings, or None if it does not exist."""
        if not is_topic_name(topic):
            return None
        try:
            return await self._caller.call_json("GET", _path(topic) + query, None, TopicDetails)
        except NotFound as error:
            if error.code != "topic_not_found":
                raise
            return None

    async def has_job_batch(self, batch_id: str) -> bool:
        """Return whether a job batch exists, and the relay may see it."""
        try:
            await JobBatches(self._caller).get(batch_id)
        except NotFound, NotAllowed:
            return False
        return True

    async def signal(self, row: Row) -> None:
        """Send the signal in a row."""
        target = f"/v1/messages/{path_segment(row.job_id, 'job id')}:signal"
        headers = (("Content-Type", "application/json"),)
        await self._caller.call(
            Request("POST", target, headers, to_bytes(row.payload), is_idempotent=True)
        )

    async def publish(self, rows: Sequence[Row], partition: int, age_s: float | None) -> None:
        """Store all rows or none. They have one topic, and the options of the first apply to all.

        ``age_s`` is the time since an earlier attempt. A resend also matches a job that has been
        cancelled, whose id is otherwise free again.
        """
        try:
            await self._publish(rows, partition, age_s)
        except Conflict as error:
            # A node compares the due times too, and two calls with one `delay_s` have different ones.
            row, *others = rows
            is_kept = row.options.on_duplicate == "keep"
            if error.code != "idempotency_conflict" or others or not (row.due_at and is_kept):
                raise
            if (due_at := await self._find_due_time(row)) in (None, row.due_at):
                raise
            await self._publish([structs.replace(row, due_at=due_at)], partition, age_s)

    async def _find_due_time(self, row: Row) -> str | None:
        """Return the due time of the job that has a row's id, if the relay can read that job."""
        target = f"/v1/messages/{quote(row.job_id, safe='')}?topic={quote(row.topic)}"
        try:
            return (await self._caller.call_json("GET", target, None, _StoredJob)).at
        except Conflict, Expired, InvalidRequest, NotAllowed, NotFound:
            return None

    async def _publish(self, rows: Sequence[Row], partition: int, age_s: float | None) -> None:
        first = rows[0]
        if (options := first.options).job_batch:
            await send_submission(self._caller, first.job_id, first.payload)
            return
        check_topic_name(topic := first.topic)
        replacement = replacement_headers(
            options.on_duplicate, options.max_delay_s, options.request_id, first.job_id
        )
        headers = option_headers(
            options.durability, None, options.if_match, options.use_reserve, replacement,
            options.continues,
        )  # fmt: skip
        headers.append(("Content-Type", "application/x-sprawl-batch"))
        target = f"{_path(topic)}/messages?partition={partition}"
        request = Request("POST", target, tuple(headers), _encode(rows), is_publish=True)
        if all(row.job_id.startswith(OUTBOX_ID_PREFIX) for row in rows):
            # No other job has these ids. Another relay may have sent them if this one was frozen.
            age_s = _RESEND_AGE_S_MAX
        if age_s is not None:
            request = request.as_resend(
                min(age_s + self._caller.retry.timeout_s, _RESEND_AGE_S_MAX)
            )
        placed_of(await self._caller.call(request, to=self._caller.pool_for(topic, partition)))

    async def search(self, rows: Sequence[Row], partition: int, offset: int) -> Search:
        """Read a partition from ``offset`` until it ends or all rows are found.

        A lookup by id would not do, because it cannot tell a removed job from one never stored.
        """
        topic = await self.describe(rows[0].topic, f"?leader_of={partition}")
        if topic is None:
            raise Conflict("the topic was deleted during a search")
        end = _end_offset(topic, partition)
        wanted: dict[tuple[str | None, bytes | str | None], list[int]] = {}
        for row in rows:
            content = row.options.request_id or to_bytes(row.payload)
            wanted.setdefault((row.job_id, content), []).append(row.id)
        found: set[int] = set()
        last_missing = -1
        if end <= offset:
            # The end is only below an earlier one if the partition has lost messages.
            return Search(set(), -1 if end == offset else offset)
        reader = Reader(
            self._caller, Partitions(self._caller), topic.name, from_=f"offset:{offset}",
            partition=partition, follow=False, limit=None, key=None, headers=None, on_gap="skip",
        )  # fmt: skip
        try:
            async for message in reader:
                if message.offset > offset:
                    last_missing = message.offset - 1
                offset = message.offset + 1
                for mark in (message.data, message.headers.get(REQUEST_ID_HEADER)):
                    found.update(wanted.pop((message.idempotency_key, mark), ()))
                if not wanted or offset >= end:
                    break
        finally:
            await reader.aclose()
        return Search(found, end - 1 if offset < end else last_missing)


def _path(topic: str) -> str:
    return f"/v1/topics/{quote(topic, safe='')}"


def _encode(rows: Sequence[Row]) -> bytes:
    """Encode a batch. Raises InvalidRequest or TooLarge, because any program can insert a row."""
    now_ms, records = time.time_ns() // 1_000_000, []
    try:
        for row in rows:
            if row.defect is not None:
                raise InvalidRequest(f"the row's headers are malformed: {row.defect}")
            headers = headers_of(
                with_delay(row.headers, None, row.due_at), row.content_type, row.ttl_s, row.job_id
            )
            key = None if row.key is None else to_bytes(row.key, "key")
            payload = None if row.options.tombstone else to_bytes(row.payload)
            records.append((key, payload, headers, now_ms))
        return encode_batch(records)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f"the row is malformed: {error}") from error
