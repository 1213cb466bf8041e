"""Request bodies of the ``/v1`` API and of WebSocket commands.

``UNSET`` marks a field that may be omitted but must not be null. Handlers check required fields
themselves, because a missing field has its own error code (``missing_member``).
"""

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, defstruct, field, structs

from sprawl import limits
from sprawl.broker.topics.config import Durability

PULL_MESSAGES_DEFAULT: Final = 100
PULL_BYTES_DEFAULT: Final = 1024 * 1024

# The largest integer that every JSON implementation represents exactly is 2**53 - 1.
_Amount = Annotated[int, Meta(ge=0, le=(1 << 53) - 1)]
_INT_MAX: Final = (1 << 31) - 1
_Long = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Ttl = Annotated[int, Meta(ge=0, le=limits.TTL_S_MAX)]
_Lease = Annotated[float, Meta(ge=0.1, le=limits.LEASE_S_MAX)]
_Delay = Annotated[float, Meta(ge=0, le=limits.LEASE_S_MAX)]
_Topic = Annotated[str, Meta(max_length=limits.TOPIC_BYTES_MAX)]
_Topics = Annotated[list[_Topic], Meta(max_length=limits.SUBSCRIPTION_TOPICS_MAX)]
_Start = Annotated[str, Meta(max_length=limits.SUBSCRIPTION_FROM_LENGTH_MAX)]
_InFlight = Annotated[int, Meta(ge=1, le=limits.SUBSCRIPTION_LEASES_MAX)]
_InFlightPerKey = Annotated[int, Meta(ge=0, le=limits.SUBSCRIPTION_IN_FLIGHT_MAX)]
_AckId = Annotated[str, Meta(max_length=128)]
_AckIds = Annotated[list[_AckId], Meta(max_length=limits.PULL_MESSAGES_MAX)]
# A long reason is truncated later. Rejecting it would leave the message leased.
_Reason = Annotated[str, Meta(max_length=limits.COLD_BODY_BYTES_MAX)]
_FilterHeaders = Annotated[
    dict[str, Annotated[str, Meta(max_length=1024)]],
    Meta(max_length=limits.RECORD_HEADERS_COUNT_MAX),
]
_PushHeaders = Annotated[
    dict[str, Annotated[str, Meta(max_length=limits.PUSH_HEADER_LENGTH_MAX)]],
    Meta(max_length=limits.PUSH_HEADERS_MAX),
]
_SecretRef = Annotated[str, Meta(max_length=limits.PUSH_SECRET_REF_LENGTH_MAX)]
_IdempotencyKey = Annotated[str, Meta(min_length=1, max_length=limits.IDEMPOTENCY_KEY_BYTES_MAX)]


class _Strict(Struct, forbid_unknown_fields=True):
    """Base class of objects that reject unknown fields."""


class Nothing(_Strict):
    """An empty object, for clients that send a body with every POST."""


class Retention(_Strict):
    """Retention limits of a topic. Null or 0 means unlimited.

    `acknowledged` also removes the messages that all of the topic's subscriptions have settled.
    """

    age_s: _Ttl | UnsetType | None = UNSET
    bytes: _Amount | UnsetType | None = UNSET
    count: _Amount | UnsetType | None = UNSET
    acknowledged: bool | UnsetType = UNSET


class KafkaConfig(_Strict):
    """Topic settings that follow Kafka's configuration. Null removes a limit or a hint."""

    timestamp_type: Literal["CreateTime", "LogAppendTime"] | UnsetType = UNSET
    timestamp_before_max_ms: _Long | UnsetType | None = UNSET
    timestamp_after_max_ms: _Long | UnsetType | None = UNSET
    max_batch_bytes: Annotated[int, Meta(ge=0, le=_INT_MAX)] | UnsetType | None = UNSET
    min_insync_replicas: Annotated[int, Meta(ge=1, le=_INT_MAX)] | UnsetType = UNSET
    max_compaction_lag_s: Annotated[int, Meta(ge=1, le=limits.TTL_S_MAX)] | UnsetType | None = UNSET
    retention_bytes_is_minimum: bool | UnsetType = UNSET
    hints: dict[str, str | None] | UnsetType = UNSET


class Mirror(_Strict):
    """The source of a new topic that accepts only imports until it is promoted."""

    cluster_id: Annotated[str, Meta(max_length=255)] = ""
    topic_id: Annotated[str, Meta(max_length=255)] = ""
    promoted: bool = False


class TopicConfig(_Strict):
    """Topic settings. Omitted fields keep their current value. `replicas` is a minimum."""

    partitions: Annotated[int, Meta(ge=1, le=limits.PARTITIONS_MAX)] | UnsetType = UNSET
    replicas: Annotated[int, Meta(ge=1, le=limits.REPLICAS_WANTED_COUNT)] | UnsetType = UNSET
    retention: Retention | UnsetType = UNSET
    ttl_s: _Ttl | UnsetType = UNSET
    durability: Durability | UnsetType = UNSET
    discard: Literal["old", "new"] | UnsetType = UNSET
    dedup_window_s: Annotated[int, Meta(ge=0, le=limits.DEDUP_WINDOW_S_MAX)] | UnsetType = UNSET
    compaction: bool | UnsetType = UNSET
    cleanup_policy: Literal["delete", "compact", "compact,delete"] | UnsetType = UNSET
    tombstone_retention_s: _Ttl | UnsetType = UNSET
    min_compaction_lag_s: _Ttl | UnsetType = UNSET
    partitioner: Literal["xxh3", "murmur2"] | UnsetType = UNSET
    max_message_bytes: Annotated[int, Meta(ge=1, le=limits.PAYLOAD_BYTES_MAX)] | UnsetType = UNSET
    time_basis: Literal["append", "record"] | UnsetType = UNSET
    mirror: Mirror | UnsetType = UNSET
    kafka: KafkaConfig | UnsetType = UNSET


class Filter(_Strict):
    """Header values that a message must have to be delivered."""

    headers: _FilterHeaders | UnsetType = UNSET


class Push(_Strict):
    """The HTTP endpoint that receives the messages of a push subscription."""

    url: Annotated[str, Meta(max_length=limits.PUSH_URL_LENGTH_MAX)] | UnsetType = UNSET
    secret_ref: _SecretRef | UnsetType = UNSET
    headers: _PushHeaders | UnsetType = UNSET
    concurrency: Annotated[int, Meta(ge=1, le=limits.PUSH_CONCURRENCY_MAX)] | UnsetType = UNSET


class SubscriptionConfig(_Strict):
    """Subscription settings. `topics` is required."""

    topics: _Topics | UnsetType = UNSET
    start: _Start | UnsetType = field(default=UNSET, name="from")
    ack: Literal["explicit", "auto", "none"] | UnsetType = UNSET
    lease_s: _Lease | UnsetType = UNSET
    max_in_flight: _InFlight | UnsetType = UNSET
    retry: Annotated[list[_Delay], Meta(max_length=limits.RETRY_STEPS_MAX)] | UnsetType = UNSET
    max_attempts: Annotated[int, Meta(ge=0, le=limits.ATTEMPTS_MAX)] | UnsetType = UNSET
    dead_letter: _Topic | UnsetType = UNSET
    order: Literal["key", "none"] | UnsetType = UNSET
    idle_expiry_s: Annotated[float, Meta(ge=0, le=limits.TTL_S_MAX)] | UnsetType = UNSET
    filter: Filter | UnsetType = UNSET
    push: Push | UnsetType = UNSET
    on_full: Literal["block", "drop_oldest", "disconnect"] | UnsetType = UNSET
    hold_retention: bool | UnsetType = UNSET
    max_rate: Annotated[float, Meta(ge=0, le=limits.SUBSCRIPTION_RATE_MAX)] | UnsetType = UNSET
    fair: bool | UnsetType = UNSET
    max_in_flight_per_key: _InFlightPerKey | UnsetType = UNSET


def _patch_of(model: type[Struct], name: str, **types: Any) -> type[Struct]:
    """Derive the schema of a partial update. ``types`` overrides the types of fields."""
    fields = [
        (one.name, types.get(one.name, one.type) | None, field(default=UNSET, name=one.encode_name))
        for one in structs.fields(model)
    ]
    description = "The settings to change. Null restores a default."
    return defstruct(name, fields, bases=(_Strict,), namespace={"__doc__": description})


SubscriptionPatch: Final = _patch_of(
    SubscriptionConfig, "SubscriptionPatch", push=_patch_of(Push, "PushPatch") | UnsetType
)


class Pull(_Strict):
    """A request for messages. The messages in `ack_ids` are acknowledged first."""

    ack_ids: _AckIds | UnsetType = UNSET
    max: Annotated[int, Meta(ge=1, le=limits.PULL_MESSAGES_MAX)] = PULL_MESSAGES_DEFAULT
    max_bytes: Annotated[int, Meta(ge=1, le=limits.READ_BYTES_MAX)] = PULL_BYTES_DEFAULT
    wait_s: Annotated[float, Meta(ge=0, le=limits.READ_WAIT_S_MAX)] = 0
    lease_s: _Lease | UnsetType = UNSET


class SeekOffset(_Strict):
    """A position in one partition. `topic` and `offset` are required."""

    topic: _Topic | UnsetType = UNSET
    partition: Annotated[int, Meta(ge=0, le=limits.PARTITIONS_MAX - 1)] = 0
    offset: Annotated[int, Meta(ge=0, le=limits.OFFSET_MAX)] | UnsetType = UNSET


class Seek(_Strict):
    """The new position of a subscription. Set exactly one of `from` and `offsets`."""

    start: _Start | UnsetType = field(default=UNSET, name="from")
    offsets: Annotated[list[SeekOffset], Meta(max_length=limits.PARTITIONS_MAX)] | UnsetType = UNSET


class Ack(_Strict):
    """Messages to acknowledge. `ack_ids` is required.

    With `late`, an expired lease is accepted unless its message was delivered again or dead-lettered.
    """

    ack_ids: _AckIds | UnsetType = UNSET
    late: bool = False


class Nack(Ack):
    """Messages to redeliver. With `untried`, the delivery does not count as an attempt."""

    delay_s: Annotated[float, Meta(ge=0, le=limits.DELAY_S_MAX)] | UnsetType = UNSET
    reason: _Reason = ""
    untried: bool = False


class Extend(Ack):
    """Messages whose leases to extend. `lease_s` defaults to the subscription's setting.

    With `started`, prefetched leases count as attempts from now on.
    """

    lease_s: _Lease | UnsetType = UNSET
    started: bool = False


class Term(Ack):
    """Messages to move to the dead-letter topic without further retries."""

    reason: _Reason = ""


ACK_REQUESTS: Final[dict[str, type[Ack]]] = {
    "ack": Ack,
    "nack": Nack,
    "extend": Extend,
    "term": Term,
}
"""Request types by the verb in the URL or WebSocket command."""


class CreditGrant(_Strict):
    """Additional messages or bytes that a WebSocket client is ready to receive."""

    messages: _Amount | UnsetType = UNSET
    bytes: _Amount | UnsetType = UNSET


# The native publish path validates the next two types itself. They only document it.


class PublishMessage(_Strict):
    """One message. Its value is in `payload`, `json` or `base64`, or null with `tombstone`."""

    payload: Annotated[str, Meta(max_length=limits.PAYLOAD_BYTES_MAX)] | UnsetType = UNSET
    json: Any = UNSET
    base64: bytes | UnsetType = UNSET
    tombstone: bool | UnsetType = UNSET
    key: Annotated[str, Meta(max_length=limits.KEY_BYTES_MAX)] | UnsetType = UNSET
    headers: dict[str, str] | UnsetType = UNSET
    content_type: Annotated[str, Meta(max_length=limits.CONTENT_TYPE_BYTES_MAX)] | UnsetType = UNSET
    ttl_s: _Ttl | UnsetType = UNSET
    idempotency_key: _IdempotencyKey | UnsetType = UNSET
    delay_s: Annotated[float, Meta(ge=0, le=limits.DELAY_S_MAX)] | UnsetType = UNSET
    at: Annotated[str, Meta(description="RFC 3339 time of delivery.")] | UnsetType = UNSET


class PublishBatch(_Strict):
    """Messages to publish in one request."""

    messages: Annotated[
        list[PublishMessage], Meta(min_length=1, max_length=limits.BATCH_RECORDS_MAX)
    ]
