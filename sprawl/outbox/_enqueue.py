"""Validate a job and insert its row, in the application's process."""

import uuid
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, TypedDict, Unpack

import msgspec

from sprawl.client._values import TextLike, plain_text, topic_name
from sprawl.client.codec import headers_of
from sprawl.client.delay import DELAY_HEADER, with_delay
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds, to_whole_seconds
from sprawl.client.encryption import Encryption
from sprawl.client.validation import check_payload, encode_payload, metadata_size, to_bytes
from sprawl.errors import InvalidRequest, invalid_parameter
from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.outbox._connections import dialect_of, execute, execute_async
from sprawl.outbox._schema import schema_statements
from sprawl.util.topic_names import TOPIC_NAME_REGEX

GENERATED_ID_PREFIX: Final = "outbox-"

_INSERT: Final = """
INSERT INTO sprawl_outbox (job_id, topic, key, payload, content_type, headers, ttl_s, due_at)
VALUES (:job_id, :topic, :key, :payload, :content_type, :headers, :ttl_s, :due_at)"""


class JobOptions(TypedDict, total=False):
    """The options of a job in the outbox.

    Attributes:
        json: A value to send as ``application/json``, instead of ``data``.
        key: Partitioning key. Rows with the same topic and key keep their order.
        headers: Application headers, whose values must be UTF-8.
        content_type: Media type of the payload.
        ttl_s: Time to live, counted from the relay's publish.
        delay_s: Time until subscriptions get the job, counted from this call.
        at: When they get it instead: a datetime with a time zone, or RFC 3339 text.
        idempotency_key: The job's id. A unique one is generated if it is omitted.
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
        connection: A connection of psycopg, sqlite3 or Django, or a SQLAlchemy ``Session`` or
            ``Connection``.
        topic: Topic name.
        data: Payload. Text is encoded as UTF-8.
        **options: See ``JobOptions``.

    Returns:
        The job's id, which the broker knows once the relay has published the job.

    Raises:
        TypeError: The connection or an argument has an unsupported type.
        InvalidRequest: An argument is invalid.
        TooLarge: The job exceeds a limit that applies to every topic.
    """
    values = _row_values(topic, data, options)
    execute(connection, _INSERT, values)
    return str(values["job_id"])


async def add_async(
    connection: object, topic: str, data: bytes | str | None = None, **options: Unpack[JobOptions]
) -> str:
    """Add a job to the transaction of an asyncio connection, like ``add``.

    Args:
        connection: psycopg's ``AsyncConnection``, or SQLAlchemy's ``AsyncSession`` or
            ``AsyncConnection``.
        topic: Topic name.
        data: Payload. Text is encoded as UTF-8.
        **options: See ``JobOptions``.

    Returns:
        The job's id.
    """
    values = _row_values(topic, data, options)
    await execute_async(connection, _INSERT, values)
    return str(values["job_id"])


def _row_values(topic: str, data: object, options: JobOptions) -> dict[str, object]:
    if unknown := options.keys() - JobOptions.__optional_keys__:
        raise TypeError(f"unknown option {min(unknown)!r}; see sprawl.outbox.JobOptions")
    if len(topic := topic_name(topic)) > TOPIC_BYTES_MAX or not TOPIC_NAME_REGEX.fullmatch(topic):
        raise InvalidRequest(
            f"topic name {topic[:64]!r} must be tokens of A-Z a-z 0-9 _ ~ - joined by dots, "
            f"of at most {TOPIC_BYTES_MAX} bytes in all",
            code="invalid_topic",
        )
    json, key = options.get("json", msgspec.UNSET), options.get("key")
    payload, content_type = encode_payload(data, json, options.get("content_type"))
    key = None if key is None else to_bytes(key, "key")
    if (encryption := options.get("encryption")) is not None:
        payload = encryption.encrypt(payload or b"", key)
    check_payload(payload)
    metadata_size(key, None)
    job_id = options.get("idempotency_key")
    if str(plain_text(job_id)).startswith(GENERATED_ID_PREFIX):
        raise invalid_parameter(f"the prefix {GENERATED_ID_PREFIX!r} is reserved for generated ids")
    job_id = job_id or GENERATED_ID_PREFIX + uuid.uuid4().hex
    headers, ttl_s = options.get("headers"), options.get("ttl_s")
    due_at = _due_time(options.get("delay_s"), options.get("at"))
    headers_of(with_delay(headers, None, due_at), content_type, ttl_s, job_id)
    return {
        "job_id": plain_text(job_id),
        "topic": topic,
        "key": key,
        "payload": payload,
        "content_type": content_type and plain_text(content_type),
        "headers": _encode_headers(headers) if headers else None,
        "ttl_s": to_whole_seconds(ttl_s) or None,
        "due_at": due_at,
    }


def _due_time(delay_s: Seconds | None, at: datetime | str | None) -> str | None:
    """Return an absolute time, so that the time spent in the table counts towards a delay."""
    headers = with_delay(None, delay_s, at)
    if not headers:
        return None
    if delay_s is not None:
        return _due_time(None, datetime.now(UTC) + timedelta(seconds=to_seconds(delay_s)))
    return str(headers[DELAY_HEADER]).partition("=")[2]


def _encode_headers(headers: Mapping[str, TextLike | bytes]) -> str:
    try:
        texts = {plain_text(name): to_bytes(value).decode() for name, value in headers.items()}
    except UnicodeDecodeError:
        raise invalid_parameter("a header value in the outbox must be UTF-8") from None
    return msgspec.json.encode(texts).decode()
