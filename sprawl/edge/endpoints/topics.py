"""The ``/v1`` endpoints that publish to a topic and read from it."""

from collections.abc import Iterator
from typing import Annotated, Final, Literal

from msgspec import Meta

from sprawl.common.api_types import Binary
from sprawl.edge.request.endpoint import (
    PARTITION,
    PUBLISH_ERRORS,
    TICKET,
    Endpoint,
    Parameter,
    integer,
)
from sprawl.edge.schemas import responses
from sprawl.edge.v1 import messages
from sprawl.limits import (
    PARTITIONS_MAX,
    READ_BYTES_MAX,
    READ_LIMIT_MAX,
    READ_WAIT_S_MAX,
)

_READ_PARAMETERS: Final = (
    Parameter(
        "from",
        str,
        "`earliest` (default), `latest`, `offset:N`, `time:RFC3339`, `time:2026-01-31`, `-10m`, `cursor:C`.",
    ),
    PARTITION,
    Parameter("limit", integer(1, READ_LIMIT_MAX), "Maximum number of messages to return."),
    Parameter("max_bytes", integer(1, READ_BYTES_MAX), "Maximum total size of the messages."),
    Parameter(
        "wait",
        Annotated[float, Meta(ge=0, le=READ_WAIT_S_MAX)],
        "Seconds to wait; also `500ms` or `2m`.",
    ),
    Parameter("key", str, "Return only messages with this key."),
    Parameter("key_base64", str, "Like `key`, in base64 or base64url, for a binary or long key."),
    Parameter("value", Literal["json"], "Return JSON payloads in a `json` field."),
    Parameter(
        "read",
        Literal["leader", "follower"],
        "`follower` allows any in-sync replica to respond. It may lag slightly.",
    ),
    Parameter(
        "cursors",
        bool,
        "NDJSON and WebSocket: send a cursor after each group of messages.",
    ),
    TICKET,
    Parameter("last_event_id", str, "Same as the `Last-Event-ID` header."),
    Parameter("Last-Event-ID", str, "Cursor to resume from, in any format.", "header"),
    Parameter("Prefer", str, "`idempotency-keys`: include them in JSON messages.", "header"),
)

_PUBLISH_PARAMETERS: Final = (
    Parameter("atomic", bool, "Store the whole batch in one partition, or none of it."),
    Parameter("partition", integer(0, PARTITIONS_MAX - 1), "Same as `Sprawl-Partition`."),
    Parameter("durability", str, "Same as `Sprawl-Durability`."),
    Parameter("tombstone", bool, "Store a null value, which deletes the key. Takes no body."),
    Parameter("value", Literal["json"], "NDJSON: store each line as the JSON value of a message."),
    Parameter("Sprawl-Key", str, "Message key, for partitioning and ordering.", "header"),
    Parameter(
        "Sprawl-TTL", integer(0, 3_162_240_000), "TTL in seconds; also `15m` or `7d`.", "header"
    ),
    Parameter("Sprawl-Delay", str, "Seconds until subscriptions get it; also `15m`.", "header"),
    Parameter("Sprawl-At", str, "RFC 3339 time at which subscriptions get it.", "header"),
    Parameter("Sprawl-Partition", integer(0, PARTITIONS_MAX - 1), "Target partition.", "header"),
    Parameter(
        "Sprawl-Durability",
        str,
        "Durability to reach before responding: `memory`, `disk`, `quorum` or `quorum-disk`.",
        "header",
    ),
    Parameter(
        "Idempotency-Key",
        str,
        "A retry with the same key returns the same receipt.",
        "header",
    ),
    Parameter(
        "Sprawl-On-Duplicate",
        Literal["keep", "replace"],
        "`replace`: replace the waiting job with this `Idempotency-Key`, and restart its delay.",
        "header",
    ),
    Parameter("Sprawl-Max-Delay", str, "With `replace`: the longest total delay.", "header"),
    Parameter("Sprawl-Request-Id", str, "With `replace`: the same value in each retry.", "header"),
    Parameter("If-Match", str, "Append only directly after this offset.", "header"),
    Parameter("If-None-Match", str, "`*`: append only to an empty partition.", "header"),
    Parameter("Producer-Id", integer(0, (1 << 63) - 1), "Id of an idempotent producer.", "header"),
    Parameter(
        "Producer-Epoch", integer(0, 32_767), "Producer epoch. Older epochs are fenced.", "header"
    ),
    Parameter(
        "Producer-Seq",
        integer(0, (1 << 31) - 1),
        "Producer sequence number of this message.",
        "header",
    ),
    Parameter("traceparent", str, "W3C trace context, kept with the message.", "header"),
    Parameter(
        "Prefer",
        str,
        "`respond-async`: do not wait for durability. `use-reserve`: accept up to 99% of the disk limit. "
        "`resend=N`: this repeats a publish whose first attempt was N seconds ago. "
        "`continues=ID`: the message continues the job of this broker id, and keeps its publisher. "
        "`extended-records`: allow a binary batch the keys and headers that a Kafka producer may send.",
        "header",
    ),
)

_READ_MEDIA_TYPES: Final = (
    "application/json",
    "application/x-ndjson",
    "text/event-stream",
    "application/x-sprawl-batch",
)

_PUBLISH_MEDIA_TYPES: Final = (
    "application/octet-stream",
    "application/vnd.sprawl.messages+json",
    "application/x-ndjson",
    "application/x-sprawl-batch",
    "application/vnd.sprawl.import+msgpack",
)


def endpoints() -> Iterator[Endpoint]:
    """Yield this module's rows of the endpoint table."""
    stream = "/v1/topics/{topic}/messages"
    yield Endpoint(
        method="POST",
        path=stream,
        name="publish",
        is_routine=True,
        summary="Publish one message (raw) or a batch (JSON, NDJSON, RecordBatch v2), or import into a mirror.",
        permission="publish",
        implementation="native",
        parameters=_PUBLISH_PARAMETERS,
        request=Binary,
        request_types=_PUBLISH_MEDIA_TYPES,
        responses={
            200: responses.ResultsOrReceipt | responses.ImportReceipt,
            201: responses.Receipt,
            202: responses.ResultsOrReceipt,
        },
        response_types=("application/json", "application/x-ndjson"),
        errors=(
            *PUBLISH_ERRORS,
            "sequence_gap",
            "sequence_too_old",
            "producer_fenced",
            "not_mirror",
            "offset_expired",
        ),
    )
    yield Endpoint(
        method="GET",
        path=stream,
        name="read",
        summary="Read messages as a page, as an event stream or over a WebSocket. Lost offsets"
        " are reported as `gaps` in a JSON page, `Sprawl-Gap: partition;from-to;reason, …` with"
        " batches, and a `gap` in a stream.",
        permission="fetch",
        implementation="native",
        parameters=_READ_PARAMETERS,
        responses={200: responses.Messages},
        response_types=_READ_MEDIA_TYPES,
        errors=(
            "invalid_parameter",
            "invalid_cursor",
            "cursor_diverged",
            "invalid_topic",
            "too_many_partitions",
            "topic_not_found",
            "offset_expired",
            "offset_out_of_range",
            "busy",
        ),
    )
    yield Endpoint(
        method="HEAD",
        path=stream,
        name="check_read",
        summary="Check whether a read would succeed.",
        permission="fetch",
        handler=messages.head,
        parameters=_READ_PARAMETERS,
        responses={200: None},
        errors=("invalid_parameter", "topic_not_found", "offset_expired"),
    )
