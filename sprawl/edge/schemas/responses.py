"""Response bodies of the ``/v1`` API. A response may contain more fields than are listed here."""

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict

from msgspec import Meta

from sprawl.broker.effects.schemas import WithEffects
from sprawl.common.api_types import Count, JsonObject, Seconds, Time
from sprawl.edge.schemas.authorization import WithAuthorizedOperations
from sprawl.edge.schemas.diagnosis import Diagnosis
from sprawl.edge.schemas.requests import SubscriptionConfig, TopicConfig
from sprawl.errors import REGISTRY

_ERROR_CODES: Final = [error.code for error in REGISTRY.values() if error.status]

AckResult = Literal["ok", "stale", "forged", "foreign"]


class MessageMatch(TypedDict):
    """One of the messages that an ambiguous id matches."""

    id: str
    topic: str


class Problem(TypedDict):
    """An error response (RFC 9457). `outcome` is `unknown` if the request may have taken effect."""

    type: Annotated[str, Meta(extra_json_schema={"format": "uri-reference"})]
    title: str
    status: Annotated[int, Meta(ge=400, le=599)]
    detail: str
    code: Annotated[str, Meta(extra_json_schema={"enum": _ERROR_CODES})]
    retryable: bool
    outcome: Literal["none", "unknown"]
    instance: NotRequired[str]
    location: NotRequired[str]
    cursor: NotRequired[str]
    matches: NotRequired[list[MessageMatch]]
    request_id: NotRequired[str]


class Partition(TypedDict):
    """The replicas, offset range and storage of one partition.

    One that has had a transaction has a `last_stable_offset`, where its oldest open one starts.
    """

    partition: Count
    leader: str | None
    replicas: Sequence[str]
    isr: Sequence[str]
    epoch: Count
    low_offset: Count
    high_offset: Count
    last_stable_offset: NotRequired[Count]
    tiers: JsonObject
    slot: NotRequired[Count]
    oldest: NotRequired[Time | None]
    newest: NotRequired[Time | None]


class Topic(WithEffects):
    """A topic with its configuration and partitions. An update that loses jobs has `warnings`."""

    name: str
    topic_id: str
    config: TopicConfig
    created: Time
    messages: Count
    bytes: Count
    partitions: list[Partition]
    warnings: NotRequired[list[str]]


class TopicSummary(TypedDict):
    """A topic's totals over all partitions."""

    name: str
    topic_id: str
    partitions: Count
    messages: Count
    bytes: NotRequired[Count]
    oldest: NotRequired[Time | None]
    newest: NotRequired[Time | None]
    deleted: NotRequired[Time]
    tiers: NotRequired[JsonObject]


class TopicPage(TypedDict):
    """One page of topics."""

    topics: list[TopicSummary]
    next_page_token: str | None


class Message(TypedDict):
    """A stored message. Its value is in `payload`, `base64` or `json`."""

    id: str
    partition: Count
    offset: Count
    timestamp: Time
    topic: NotRequired[str]
    key: NotRequired[str | None]
    key_base64: NotRequired[Annotated[str, Meta(description="The key, if it is not UTF-8.")]]
    headers: NotRequired[Annotated[JsonObject, Meta(description="The first value of each name.")]]
    content_type: NotRequired[str | None]
    at: NotRequired[
        Annotated[
            Time,
            Meta(description="The due time of a delayed message. Pulls and dead letters omit it."),
        ]
    ]
    expires: NotRequired[Time]
    ttl_s: NotRequired[Count]
    original_idempotency_key: NotRequired[
        Annotated[
            str,
            Meta(description="Returned by a pull, and by a read with `Prefer: idempotency-keys`."),
        ]
    ]
    original_idempotency_key_base64: NotRequired[str]
    payload: NotRequired[str]
    base64: NotRequired[str]
    json: NotRequired[Any]
    tombstone: NotRequired[
        Annotated[bool, Meta(description="Whether the value is null. `payload` is then empty.")]
    ]
    header_list: NotRequired[
        Annotated[
            list[list[Any]],
            Meta(
                description="Every `[name, value]` pair in order, if a name repeats or a value is null."
            ),
        ]
    ]
    omitted_headers: NotRequired[
        Annotated[Count, Meta(description="The headers beyond 10,000, which JSON does not show.")]
    ]


Gap = TypedDict(
    "Gap",
    {"partition": Count, "from": Count, "to": Count, "reason": Literal["damaged", "lost_tail"]},
)


class Messages(TypedDict):
    """One page of messages, and the cursor from which to continue."""

    messages: list[Message]
    cursor: str
    up_to_date: bool
    gaps: NotRequired[list[Gap]]


class ReceiptDurability(TypedDict):
    """The requested and the achieved durability level."""

    asked: str
    reached: str
    replicas: Count
    fsynced: Count


class Receipt(TypedDict):
    """The position at which a published message was stored."""

    id: str
    topic: str
    partition: Count
    offset: Count | None
    timestamp: Time
    durability: NotRequired[ReceiptDurability]
    duplicate: NotRequired[bool]


# msgspec does not support a union of two TypedDicts.
_RESULT_SCHEMAS = [{"$ref": f"#/components/schemas/{name}"} for name in ("Receipt", "Problem")]


class Results(TypedDict):
    """The receipt or problem for each message of a batch."""

    results: list[Annotated[Any, Meta(extra_json_schema={"anyOf": [*_RESULT_SCHEMAS, {}]})]]


class ImportReceipt(TypedDict):
    """The end offset of a mirror's partition after an import."""

    partition: Count
    end_offset: Count


ResultsOrReceipt = Results | Receipt
"""The results of a batch, or the receipt of a single duplicate or asynchronous publish."""


class PushStatus(TypedDict):
    """The circuit breaker state of a push endpoint."""

    circuit: Literal["closed", "open", "half-open"]
    failures: Count
    cause: str
    next_try_s: float


class StateCounts(TypedDict):
    """The numbers of unsettled messages by state."""

    waiting: Annotated[
        Count, Meta(description="Messages that wait for a pull, or for the limits of their key.")
    ]
    delayed: Annotated[Count, Meta(description="Messages that wait for a delay or a retry.")]
    blocked: Annotated[
        Count, Meta(description="Messages that wait for another one with their key.")
    ]
    leased: Count
    dead_lettered: Annotated[
        Count, Meta(description="Messages whose dead letter is not stored yet.")
    ]
    retrying: Annotated[Count, Meta(description="The part of `delayed` that waits for a retry.")]
    exact: Annotated[
        bool,
        Meta(description="If false, messages that no pull has reached count as waiting and due."),
    ]


class Subscription(WithEffects, WithAuthorizedOperations):
    """The configuration, backlog and delivery counters of a subscription."""

    name: str
    paused: bool
    config: SubscriptionConfig
    key_overrides: Annotated[Count, Meta(description="The number of keys that have an override.")]
    backlog: Annotated[
        Count,
        Meta(
            description="All unsettled messages. It includes those that the filter will skip, until a "
            "pull reaches them."
        ),
    ]
    due: Annotated[
        Count,
        Meta(
            description="Messages that are leased, or that a worker could lease now. Scale workers by "
            "this count."
        ),
    ]
    backlog_bytes: Count
    backlog_s: Seconds
    oldest_unacked: Time | None
    time_to_loss_s: Annotated[
        Seconds | None,
        Meta(description="The predicted time until retention removes an unsettled message."),
    ]
    states: StateCounts
    in_flight: Annotated[Count, Meta(description="The same as `states.leased`.")]
    waiting: Count
    delayed: Count
    held: Annotated[Count, Meta(description="Blocked messages that a pull has reached.")]
    dead: Annotated[Count, Meta(description="The same as `states.dead_lettered`.")]
    dead_letters: Annotated[Count, Meta(description="All dead letters that there have ever been.")]
    dead_letter_depth: Annotated[
        Count | None,
        Meta(
            description="Dead letters that were neither redriven nor purged, or null while that is "
            "unknown. It is an upper bound for a compacted topic, or an SQS queue that "
            "has other messages too."
        ),
    ]
    lost: Annotated[
        Count,
        Meta(description="Messages that retention or a TTL removed before they were acknowledged."),
    ]
    dropped: Annotated[
        Count,
        Meta(
            description="Messages that `drop_oldest` skipped, or that could not be dead-lettered "
            "again."
        ),
    ]
    filtered: Count
    history_dropped: Annotated[Count, Meta(description="History records that could not be stored.")]
    blocked: Count
    disconnected: Count
    consumers: Annotated[Count, Meta(description="Streams, waiting pulls and other busy workers.")]
    estimated: list[str]
    partitions_count: Count
    partitions: list[Any]
    diagnosis: Diagnosis | None
    endpoint: NotRequired[PushStatus]


class PatchedSubscription(Subscription):
    """A subscription. After a dry run, `warnings` says how the patch could discard messages."""

    warnings: NotRequired[list[str]]


class SubscriptionPage(TypedDict):
    """One page of subscriptions.

    With `stats`, each has `stats`, as its own endpoint returns them, or else `error`.
    """

    subscriptions: list[Any]
    next_page_token: str | None


class LeasedMessage(Message):
    """A message delivered by a subscription. Acknowledge it with `ack_id` before `lease_until`.

    With `confirm_start`, run it only after `:extend` with `started` has returned `ok`.
    A redriven copy has `job_id`, the id of the original. Any other job is identified by `id`.
    `redelivered` is set after any earlier delivery, even one that used no attempt or preceded a redrive.
    """

    job_id: NotRequired[str]
    ack_id: str
    attempt: Count
    lease_until: Time
    redelivered: NotRequired[bool]
    confirm_start: NotRequired[bool]


class Deliveries(TypedDict):
    """Leased messages, and the results of any acks sent with the pull.

    `topic` is set if the subscription has a single topic. Its messages then omit the name.
    `prefetched` is true if the `Prefetch` header was honoured.
    """

    messages: list[LeasedMessage]
    topic: NotRequired[str]
    gaps: NotRequired[list[JsonObject]]
    prefetched: NotRequired[bool]
    results: NotRequired[list[AckResult]]


class Verdicts(TypedDict):
    """The result for each ack id, in request order."""

    results: Annotated[
        list[AckResult],
        Meta(
            description="`stale` means that the delivery is over, and `foreign` that the ack id is "
            "another subscription's."
        ),
    ]


class Clock(WithEffects):
    """The node's time compared with the wall clock."""

    node_time: Time
    wall_time: Time
    difference_s: float
    suspect: bool


class Node(TypedDict):
    """The identity, state, ports and storage of one node.

    `last_backup` is the recovery point of the last intact backup that was taken through this node.
    """

    node_id: str
    version: str
    state: str
    started: Time
    uptime_s: float
    clock: NotRequired[Clock]
    ports: NotRequired[JsonObject]
    storage: NotRequired[JsonObject]
    last_backup: NotRequired[Time | None]


class LoadHistory(TypedDict):
    """A node's mean load in each step from `start`. A step without measurements is null."""

    node_id: str
    resource: str
    unit: str
    start: Time
    step_s: Count
    values: list[float | None]


class MemberLoad(TypedDict):
    """The load that a member reports.

    `cpu_percent` is that of its host or container. `process_cpu_percent` is the node's own, where 100
    is one core. `certificate_expires_at_s` is the Unix time at which the first of its TLS
    certificates expires.
    """

    uptime_s: float
    cpu_percent: float
    process_cpu_percent: float | None
    memory_bytes: Count
    disk_percent: float
    connections: Count
    messages_received: Count
    messages_delivered: Count
    requests_forwarded: Count
    clock_ahead_s: float
    appended_per_s: float
    appended_bytes_per_s: float
    delivered_per_s: float
    snapshot_bytes: Count
    snapshot_total_bytes: Count
    round_trip_s: float
    rules_digest: str
    certificate_expires_at_s: int | None


class Member(TypedDict):
    """A cluster member. `starts` counts process starts.

    `leads` and `replicas` count slots. `incoming` and `outgoing` count those yet to move.
    `preferred_leads` counts the slots whose preferred leader it is. It announces `feature_level`.
    `version` and `supported_feature_level` describe its software, and are null while it is down.
    """

    node_id: str
    address: str
    port: Count
    http_port: Count
    url: str
    state: str
    liveness: str
    voter: bool
    starts: Count
    leads: Count
    preferred_leads: Count
    replicas: Count
    incoming: Count
    outgoing: Count
    decommissioned: bool
    zone: str
    host_label: str
    broker_id: Count
    version: str | None
    feature_level: Count
    supported_feature_level: Count | None
    load: NotRequired[MemberLoad | None]


class Reassignment(TypedDict):
    """Slots whose replicas have yet to move, and slots with too few live replicas."""

    pending_slots: Count
    under_replicated_slots: Count


class HealthProblem(TypedDict):
    """A condition that needs an operator. `action` says what to do about it."""

    code: str
    severity: Literal["critical", "warning"]
    node_id: str | None
    detail: str
    action: str


class SlotHealth(TypedDict):
    """The number of slots in the cluster, and how many lack a replica or a leader."""

    total: Count
    under_replicated: Count
    leaderless: Count


class Cluster(TypedDict):
    """Cluster membership as seen by the responding node.

    `upgrade` is `in_progress` while only some members support a level above `feature_level`, and
    `pending` once all do, until it is finalized. `rehearsal` is present only on a node that was
    restored with `--rehearse`.
    """

    cluster_id: str
    version: str
    leader: str | None
    term: Count
    epoch: Count
    feature_level: Count
    upgrade: Literal["none", "in_progress", "pending"]
    rehearsal: NotRequired[bool]
    members: list[Member]
    reassignment: Reassignment
    problems: NotRequired[list[HealthProblem]]
    slots: NotRequired[SlotHealth]


class SlotRange(TypedDict):
    """Consecutive slots with the same leader and replicas. `end` is exclusive."""

    start: Count
    end: Count
    leader: str | None
    epoch: Count
    replicas: Sequence[str]
    isr: Sequence[str]
    work_per_s: NotRequired[float]


class Slots(TypedDict):
    """The slot table."""

    epoch: Count
    count: Count
    slots: list[SlotRange]


class DataLossAccepted(WithEffects):
    """The number of slots that may have lost messages, and the topics with a partition in them."""

    slots: Count
    affected_topics: list[str]
    affected_topics_count: Count


class Tier(TypedDict):
    """The usage and health of one storage tier."""

    tier: str
    messages: Count
    bytes: Count
    stored_messages: Count
    stored_bytes: Count
    capacity_bytes: Count
    limit_bytes: NotRequired[Count]
    live_bytes: NotRequired[Count]
    reclaimable_bytes: NotRequired[Count]
    oldest: Time | None
    newest: Time | None
    age_s: NotRequired[Count]
    path: NotRequired[str]
    state: NotRequired[str]
    windows: NotRequired[Count]
    shed_bytes: NotRequired[Count]
    lacking_slots: NotRequired[Count]
    unsynced_messages: NotRequired[Count]
    unsynced_bytes: NotRequired[Count]
    verified_bytes: NotRequired[Count]
    damaged_count: NotRequired[Count]
    damaged: NotRequired[list[Any]]


class Tiers(TypedDict):
    """The enabled storage tiers."""

    tiers: list[Tier]
