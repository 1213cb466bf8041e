"""A row of the outbox, and the format of its ``headers`` column.

The column has a JSON object of headers. If the job has ``Options``, it has an array of that object and
the options instead. The table of version 0.7.0 thus needs no new column, and a relay of that version
rejects the row instead of publishing it without its options.

All text that the outbox writes is ASCII, which every encoding of a database can store.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Struct

from sprawl.client.replacement import OnDuplicate
from sprawl.errors import InvalidRequest
from sprawl.limits import TOPIC_BYTES_MAX
from sprawl.util.topic_names import TOPIC_NAME_REGEX

JOB_BATCH_TOPIC_PREFIX: Final = "job-batch:"
"""With the name of its subscription, this is the ``topic`` of a job batch's row."""
SIGNAL_TOPIC: Final = "signal:"
"""The ``topic`` of a signal's row, whose payload is the request. No relay can publish to this name."""
REQUEST_ID_HEADER: Final = "outbox-request-id"
"""Tells apart the replacements of a job, which can have the same id and payload."""


class Options(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The arguments of ``Client.publish`` that have no column, and the values that fit in none.

    Attributes:
        job_id: The job's id, if the column has it only with escape sequences.
        binary_headers: The headers whose values are not UTF-8.
        job_batch: Whether the payload is the submission of a job batch.
    """

    durability: Literal["memory", "disk", "quorum", "quorum-disk"] | None = None
    partition: Annotated[int, msgspec.Meta(ge=0, lt=2**31)] | None = None
    if_match: int | None = None
    tombstone: bool = False
    use_reserve: bool = False
    on_duplicate: OnDuplicate = "keep"
    max_delay_s: float | None = None
    request_id: str | None = None
    continues: str | None = None
    job_id: str | None = None
    binary_headers: dict[str, bytes] | None = None
    job_batch: bool = False


class Attempt(Struct, frozen=True):
    """The position of a publish, with which a later relay checks whether it stored a row.

    If it has, the message is in ``partition`` at ``offset`` or above. ``topic_id`` is empty if the
    topic did not exist. ``window_s`` is how long the topic then remembered idempotency keys.
    """

    time_s: float
    topic_id: str
    partition: int
    offset: int
    window_s: int


class Row(Struct, frozen=True):
    """A row of the table.

    Attributes:
        attempt: Set if the row may already be in its topic.
        defect: Why its ``headers`` cannot be read. Any program can insert a row.
    """

    id: int
    job_id: str
    topic: str
    key: bytes | None
    payload: bytes
    content_type: str | None
    ttl_s: int | None
    due_at: str | None
    headers: Mapping[str, str | bytes]
    options: Options
    attempt: Attempt | None
    defect: str | None


ROW_COLUMNS: Final = (
    "id, job_id, topic, key, payload, content_type, ttl_s, due_at, headers, attempt"
)
_NO_OPTIONS: Final = Options()
_HEADERS_DECODER: Final = msgspec.json.Decoder(dict[str, str] | tuple[dict[str, str], Options])
_ATTEMPT_DECODER: Final = msgspec.json.Decoder(Attempt)


def decode_row(values: Sequence[Any]) -> Row:
    """Decode the values of ``ROW_COLUMNS``."""
    row_id, job_id, topic, key, payload, content_type, ttl_s, due_at, text, attempt = values
    try:
        decoded, defect = _HEADERS_DECODER.decode(text) if text else {}, None
    except (msgspec.DecodeError, UnicodeError) as error:
        decoded, defect = {}, str(error)
    headers, options = (decoded, _NO_OPTIONS) if isinstance(decoded, dict) else decoded
    return Row(
        row_id, options.job_id or job_id, topic, key, payload, content_type, ttl_s, due_at,
        headers | options.binary_headers if options.binary_headers else headers, options,
        _ATTEMPT_DECODER.decode(attempt) if attempt else None, defect,
    )  # fmt: skip


def encode_headers(headers: Mapping[str, bytes], options: Options) -> str | None:
    """Return the value of the ``headers`` column."""
    texts, binary = {}, {}
    for name, value in headers.items():
        try:
            texts[name] = value.decode()
        except UnicodeDecodeError:
            binary[name] = value
    fields = msgspec.to_builtins(msgspec.structs.replace(options, binary_headers=binary or None))
    column = [texts, fields] if fields else texts
    return json.dumps(column, separators=(",", ":")) if column else None


def encode_due_time(time_s: float) -> str:
    """Return a value of the ``due_at`` column, in the form in which a node shows that time."""
    text = datetime.fromtimestamp(time_s, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def escape_text(text: str) -> str:
    """Return printable ASCII, with escape sequences for other characters."""
    return text if text.isascii() and text.isprintable() else text.encode("unicode_escape").decode()


def is_topic_name(name: str) -> bool:
    """Return whether a topic can have this name."""
    return len(name) <= TOPIC_BYTES_MAX and TOPIC_NAME_REGEX.fullmatch(name) is not None


def check_topic_name(name: str, noun: str = "topic") -> None:
    """Raise ``InvalidRequest`` unless a topic can have this name. Subscriptions have that syntax too."""
    if not is_topic_name(name):
        raise InvalidRequest(
            f"{noun} name {name[:64]!r} must be tokens of A-Z a-z 0-9 _ ~ - joined by dots, "
            f"of at most {TOPIC_BYTES_MAX} bytes in all",
            code="invalid_topic" if noun == "topic" else "invalid_parameter",
        )
