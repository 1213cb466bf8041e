"""Validate a job and insert its row, in the application's process."""

import re
import time
import uuid
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, TypedDict, Unpack, get_args

import msgspec

from sprawl.client._values import TextLike, plain_text, topic_name
from sprawl.client.codec import headers_of
from sprawl.client.delay import DELAY_HEADER, with_delay
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.encryption import Encryption
from sprawl.client.job_batches import Job, JobBatch, OnFailure, encode_submission
from sprawl.client.job_ids import OUTBOX_ID_PREFIX
from sprawl.client.job_status import scope_of
from sprawl.client.job_steps import encode_signal
from sprawl.client.message import Receipt
from sprawl.client.publisher import MessageEncoder
from sprawl.client.replacement import OnDuplicate, replacement_headers
from sprawl.client.replies import encode_value
from sprawl.client.tracing import Tracing
from sprawl.client.urls import id_of, path_segment
from sprawl.client.validation import check_payload, metadata_size, to_bytes
from sprawl.errors import invalid_parameter
from sprawl.limits import JOB_BATCH_ID_BYTES_MAX
from sprawl.outbox._connections import dialect_of, execute, execute_async
from sprawl.outbox._row import (
    JOB_BATCH_TOPIC_PREFIX,
    REQUEST_ID_HEADER,
    SIGNAL_TOPIC,
    Options,
    check_topic_name,
    encode_due_time,
    encode_headers,
    escape_text,
)
from sprawl.outbox._schema import schema_statements
from sprawl.util.decoding import prepared

_TRACING: Final = Tracing(None, None)
_JOB_BATCH_ID: Final = re.compile(rf"[A-Za-z0-9_.-]{{1,{JOB_BATCH_ID_BYTES_MAX}}}")
# The outline of the times that a node accepts: a date, or a time with a zone.
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d([Tt ]\d\d:\d\d[\d:.,]*[ Zz+U-][ -~]*)?", re.ASCII)
_REQUEST_OPTIONS: Final = (
    "durability", "partition", "if_match", "tombstone", "use_reserve", "on_duplicate", "continues",
)  # fmt: skip
_INSERT: Final = """
INSERT INTO sprawl_outbox (job_id, topic, key, payload, content_type, headers, ttl_s, due_at)
VALUES (:job_id, :topic, :key, :payload, :content_type, :headers, :ttl_s, :due_at)"""


class JobOptions(TypedDict, total=False):
    """The options of a job in the outbox, which are those of ``Client.publish``.

    Attributes:
        json: A value to send as ``application/json``, instead of ``data``.
        key: Partitioning key. Rows with the same topic and key keep their order.
        headers: Application headers.
        content_type: Media type of the payload.
        ttl_s: Time to live, counted from the relay's publish.
        delay_s: Time until subscriptions get the job, counted from this call.
        at: When they get it instead: a datetime with a time zone, or RFC 3339 text.
        idempotency_key: The job's id. A unique one is generated if it is omitted.
        durability: The level that the relay's publish must reach. None uses the topic's default.
        partition: Target partition, overriding the key.
        if_match: Append only if this is the partition's last offset at the relay's publish.
        tombstone: Send a null value, which deletes ``key`` from a compacted topic.
        use_reserve: Accept the message up to 99% of the disk limit, instead of 95%.
        on_duplicate: ``replace`` makes the job replace the waiting one with its ``idempotency_key``.
        max_delay_s: With ``replace``, the longest total delay over all replacements.
        request_id: With ``replace``, identifies a repeat of this call, which then replaces nothing.
        continues: The broker id of a message that this job continues.
        encryption: Keys with which to encrypt the payload before it reaches the database.
    """

    json: object
    key: bytes | TextLike | None
    headers: Mapping[str, TextLike | bytes] | None
    content_type: str | None
    ttl_s: WholeSeconds | None
    delay_s: Seconds | None
    at: datetime | str | None
    idempotency_key: TextLike | None
    durability: str | None
    partition: int | None
    if_match: int | None
    tombstone: bool
    use_reserve: bool
    on_duplicate: OnDuplicate
    max_delay_s: Seconds | None
    request_id: TextLike | None
    continues: str | None
    encryption: Encryption | None


class SignalOptions(TypedDict, total=False):
    """The options of a signal in the outbox.

    Attributes:
        id: A job stores one signal with each id. The default is a new one for each call.
        subscription: Needed only if several subscriptions deliver the job.
        topic: Match the job's id only in this topic.
        encryption: Keys with which to encrypt the value before it reaches the database.
    """

    id: TextLike | None
    subscription: str | None
    topic: str | None
    encryption: Encryption | None


def create_table(connection: object) -> None:
    """Create the table ``sprawl_outbox`` unless it exists. The caller commits.

    Args:
        connection: As for ``add``.
    """
    for statement in schema_statements(dialect_of(connection)):
        execute(connection, statement, {})


def add(
    connection: object, topic: str, data: bytes | str | None = None, **options: Unpack[JobOptions]
) -> str:
    """Add a job to the connection's transaction. The relay publishes it if that commits.

    Args:
        connection: A connection of psycopg, psycopg2, pg8000, sqlite3 or Django, or a SQLAlchemy
            ``Session`` or ``Connection``.
        topic: Topic name.
        data: Payload. Text is encoded as UTF-8.
        **options: See ``JobOptions``.

    Returns:
        The job's id. ``Client.result`` waits for a generated one also before it is published.

    Raises:
        TypeError: The connection or an argument has an unsupported type.
        InvalidRequest: An argument is invalid.
        TooLarge: The job exceeds a limit that applies to every topic.
    """
    job_id, values = _encode_job(topic, data, options)
    execute(connection, _INSERT, values)
    return job_id


async def add_async(
    connection: object, topic: str, data: bytes | str | None = None, **options: Unpack[JobOptions]
) -> str:
    """Add a job to the transaction of an asyncio connection, like ``add``.

    Args:
        connection: A connection of psycopg, asyncpg or aiosqlite, or SQLAlchemy's ``AsyncSession``
            or ``AsyncConnection``.
        topic: Topic name.
        data: Payload. Text is encoded as UTF-8.
        **options: See ``JobOptions``.

    Returns:
        The job's id.
    """
    job_id, values = _encode_job(topic, data, options)
    await execute_async(connection, _INSERT, values)
    return job_id


def submit_batch(
    connection: object,
    batch_id: str,
    *,
    subscription: str,
    jobs: Sequence[Job | JobBatch],
    then: Job | None = None,
    on_failure: OnFailure = "hold",
    encryption: Encryption | None = None,
) -> None:
    """Add a job batch to the connection's transaction. The relay submits it if that commits.

    Args:
        connection: As for ``add``.
        batch_id: Its name.
        subscription: The subscription that runs ``jobs``.
        jobs: Its members. Their delays count from the relay's submission.
        then: The final job.
        on_failure: As for ``Client.submit_batch``.
        encryption: Keys with which to encrypt the payloads before they reach the database.

    Raises:
        TypeError: The connection or an argument has an unsupported type.
        InvalidRequest: An argument is invalid.
        TooLarge: It exceeds a limit, such as 10,000 members.
    """
    batch = JobBatch(jobs, then, subscription, on_failure)
    execute(connection, _INSERT, _encode_job_batch(batch_id, batch, encryption))


async def submit_batch_async(
    connection: object,
    batch_id: str,
    *,
    subscription: str,
    jobs: Sequence[Job | JobBatch],
    then: Job | None = None,
    on_failure: OnFailure = "hold",
    encryption: Encryption | None = None,
) -> None:
    """Add a job batch to the transaction of an asyncio connection, like ``submit_batch``.

    Args:
        connection: As for ``add_async``.
        batch_id: Its name.
        subscription: The subscription that runs ``jobs``.
        jobs: Its members.
        then: The final job.
        on_failure: As for ``Client.submit_batch``.
        encryption: Keys with which to encrypt the payloads before they reach the database.
    """
    batch = JobBatch(jobs, then, subscription, on_failure)
    await execute_async(connection, _INSERT, _encode_job_batch(batch_id, batch, encryption))


def signal(
    connection: object,
    job: Receipt | TextLike,
    name: str,
    value: object = None,
    **options: Unpack[SignalOptions],
) -> None:
    """Add a signal to the connection's transaction. The relay sends it once, if that commits.

    Args:
        connection: As for ``add``.
        job: The job's receipt, or any of its ids. The job may still be in the outbox.
        name: The name that the job waits for.
        value: Bytes or a JSON value.
        **options: See ``SignalOptions``.

    Raises:
        TypeError: The connection or an argument has an unsupported type.
        InvalidRequest: An argument is invalid.
        TooLarge: The value exceeds 1 MiB.
    """
    execute(connection, _INSERT, _encode_signal(job, name, value, options))


async def signal_async(
    connection: object,
    job: Receipt | TextLike,
    name: str,
    value: object = None,
    **options: Unpack[SignalOptions],
) -> None:
    """Add a signal to the transaction of an asyncio connection, like ``signal``.

    Args:
        connection: As for ``add_async``.
        job: The job's receipt, or any of its ids.
        name: The name that the job waits for.
        value: Bytes or a JSON value.
        **options: See ``SignalOptions``.
    """
    await execute_async(connection, _INSERT, _encode_signal(job, name, value, options))


def _encode_signal(
    job: Receipt | TextLike, name: str, value: object, given: SignalOptions
) -> dict[str, object]:
    if unknown := given.keys() - SignalOptions.__optional_keys__:
        raise TypeError(f"unknown option {min(unknown)!r}; see sprawl.outbox.SignalOptions")
    path_segment(job_id := id_of(job), "job id")
    scope = scope_of(job, given.get("subscription"), given.get("topic"))
    encoded = encode_value(value, given.get("encryption"), "signal")
    return dict.fromkeys(("key", "content_type", "ttl_s", "due_at")) | {
        "job_id": escape_text(job_id),
        "topic": SIGNAL_TOPIC,
        "payload": encode_signal(name, encoded, given.get("id"), scope),
        "headers": encode_headers({}, Options(job_id=job_id)),
    }


def _encode_job_batch(
    batch_id: str, batch: JobBatch, encryption: Encryption | None
) -> dict[str, object]:
    if not _JOB_BATCH_ID.fullmatch(batch_id := plain_text(batch_id)):
        raise invalid_parameter(
            f"job batch id {batch_id[:64]!r} must be 1 to {JOB_BATCH_ID_BYTES_MAX} letters, digits, "
            '"_", "-" and "."'
        )
    if not isinstance(batch.subscription, str):
        raise TypeError(f"subscription must be str, not {type(batch.subscription).__name__}")
    payload = encode_submission(MessageEncoder(encryption), _TRACING, batch)
    _check_job_batch(batch)
    return dict.fromkeys(("key", "content_type", "ttl_s", "due_at")) | {
        "job_id": batch_id,
        "topic": f"{JOB_BATCH_TOPIC_PREFIX}{plain_text(batch.subscription)}",
        "payload": payload,
        "headers": encode_headers({}, Options(job_batch=True)),
    }


def _check_job_batch(batch: JobBatch) -> None:
    """Check what the client leaves to a node, whose error would come after the commit."""
    if batch.on_failure not in get_args(OnFailure):
        raise invalid_parameter(
            f'on_failure must be "hold", "continue" or "cancel", not {batch.on_failure!r}'
        )
    if batch.subscription is not None:
        check_topic_name(plain_text(batch.subscription), "subscription")
    for member in (*batch.jobs, batch.then):
        if isinstance(member, JobBatch):
            _check_job_batch(member)
        elif member is not None:
            check_topic_name(topic_name(member.topic))
            _due_time(None, member.at)


def _encode_job(
    topic: str, data: bytes | str | None, given: JobOptions
) -> tuple[str, dict[str, object]]:
    """Return a job's id, and the values of its row."""
    if unknown := given.keys() - JobOptions.__optional_keys__:
        raise TypeError(f"unknown option {min(unknown)!r}; see sprawl.outbox.JobOptions")
    check_topic_name(topic := topic_name(topic))
    own_id = given.get("idempotency_key")
    if str(plain_text(own_id)).startswith(OUTBOX_ID_PREFIX):
        raise invalid_parameter(f"the prefix {OUTBOX_ID_PREFIX!r} is reserved for generated ids")
    options, headers = _parse_options(given), given.get("headers")
    if options.request_id is not None:
        headers = {**(headers or {}), REQUEST_ID_HEADER: options.request_id}
    if (spans := _TRACING.spans) is not None:
        headers = spans.create(topic, headers, own_id)
    due_at = _due_time(given.get("delay_s"), given.get("at"))
    message = MessageEncoder(given.get("encryption")).prepare(
        data, given.get("json", msgspec.UNSET), given.get("key"), headers, given.get("content_type"),
        given.get("ttl_s"), None, due_at, own_id or OUTBOX_ID_PREFIX + uuid.uuid4().hex,
        options.tombstone,
    )  # fmt: skip
    check_payload(payload := to_bytes(message.data or b""))
    metadata_size(key := None if message.key is None else to_bytes(message.key), None)
    headers_of(message.headers, message.content_type, message.ttl_s, message.idempotency_key)
    if escape_text(job_id := str(message.idempotency_key)) != job_id:
        options = msgspec.structs.replace(options, job_id=job_id)
    encoded = {plain_text(name): to_bytes(value) for name, value in (headers or {}).items()}
    return job_id, {
        "job_id": escape_text(job_id),
        "topic": topic,
        "key": key,
        "payload": payload,
        "content_type": message.content_type,
        "headers": encode_headers(encoded, options),
        "ttl_s": message.ttl_s or None,
        "due_at": due_at,
    }


def _parse_options(given: JobOptions) -> Options:
    """Validate the options of the relay's request. A replacement gets its request id here."""
    replacement = dict(
        replacement_headers(
            given.get("on_duplicate", "keep"), given.get("max_delay_s"), given.get("request_id"),
            given.get("idempotency_key"),
        )
    )  # fmt: skip
    fields = {name: plain_text(value) for name, value in given.items() if name in _REQUEST_OPTIONS}
    fields["request_id"] = replacement.get("Sprawl-Request-Id")
    if (max_delay := replacement.get("Sprawl-Max-Delay")) is not None:
        fields["max_delay_s"] = float(max_delay)
    try:
        return msgspec.convert(fields, prepared(Options))
    except msgspec.ValidationError as error:
        raise invalid_parameter(f"an option is invalid: {error}") from None


def _due_time(delay_s: Seconds | None, at: datetime | str | None) -> str | None:
    """Return an absolute time, so that the time spent in the table counts towards a delay."""
    headers = with_delay(None, delay_s, at)
    if not headers:
        return None
    if delay_s is not None:
        return encode_due_time(time.time() + to_seconds(delay_s))
    if not _TIME.fullmatch(text := str(headers[DELAY_HEADER]).partition("=")[2]):
        raise invalid_parameter(f"at must be an RFC 3339 time with a zone, not {text[:64]!r}")
    return text
