"""The operations that a node can run on a slot's leader, and their results.

Tags and field order are wire format; see docs/design/protocols.md#operations.
"""

from typing import Annotated, Any, ClassVar, Generic, Literal, TypeVar, get_args

from msgspec import Meta, Struct

from sprawl._native import slot_of
from sprawl.broker.engine import Engine
from sprawl.client.routing import partition_of
from sprawl.delivery.groups.configs import GroupConfig
from sprawl.delivery.groups.offsets import slot_of_group
from sprawl.delivery.rpc.messages import LeaderEnd
from sprawl.delivery.schedules.config import ScheduleConfig, ScheduleProgress
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.delivery.state.users import RANGES_COUNT, UsersVersion
from sprawl.delivery.transactions.records import (
    Marker,
    Producer,
    Slot,
    TopicPartition,
    TransactionState,
    slot_of_producer,
    slot_of_transaction,
)
from sprawl.delivery.transactions.state_machine import Reason
from sprawl.features import Feature
from sprawl.limits import ACTIVITY_SAMPLES_MAX, PARTITIONS_MAX, SLOTS_COUNT
from sprawl.model import COORDINATOR_SLOT
from sprawl.predictor.capacity.report import NodeReport
from sprawl.security.principal import Principal

PutMode = Literal["any", "create", "update"]
"""``create`` requires that the topic does not exist, and ``update`` that it does."""

DeliveryState = Literal[
    "waiting",
    "delayed",
    "blocked",
    "leased",
    "acknowledged",
    "cancelled",
    "skipped",
    "filtered",
    "dead_lettered",
    "unknown",
]

CancelResult = Literal["cancelled", "leased", "settled"]
"""A cancellation comes too late for a message that is ``leased`` or ``settled``."""

PromoteResult = Literal["promoted", "waiting", "blocked", "leased", "settled"]
"""Either ``promoted``, or the state of a message that was not delayed."""

ActivityScope = Literal["cluster", "topics", "subscriptions"]
"""The kind of object that each series of an activity report describes."""

Result = TypeVar("Result")
_Partition = Annotated[int, Meta(ge=0)]
_PartitionQueries = Annotated[
    list[tuple[TopicPartition, Annotated[int, Meta(ge=0, le=2**63 - 1)]]], Meta(min_length=1)
]
_BytesByUser = dict[str, Annotated[int, Meta(ge=0, le=2**56)]]


class Caller(Struct, array_like=True, frozen=True):
    """The client for which an operation runs. ``principal`` is None if authentication is off."""

    principal: Principal | None
    address: str


class PartitionDescription(Struct, array_like=True, frozen=True):
    """A partition's replicas, and its offsets ``[start_offset, end_offset)`` on the node asked."""

    partition: int
    leader: str | None
    replicas: tuple[str, ...]
    start_offset: int
    end_offset: int
    is_empty: bool


class TopicDescription(Struct, array_like=True, frozen=True):
    """A topic. ``config`` has all settings, as in the response to ``GET /v1/topics/{topic}``."""

    topic_id: str
    created_ns: int
    config: dict[str, Any]
    partitions: list[PartitionDescription]


class TopicEntry(Struct, array_like=True, frozen=True, omit_defaults=True):
    """A topic in a list."""

    name: str
    topic_id: str
    created_ns: int
    partitions_count: int
    requested_replicas: Annotated[int, Meta(ge=1, le=2)] | None = None
    """The replication factor that Kafka clients see, if it is below the real one."""


class TopicList(Struct, array_like=True, frozen=True):
    """One page of topics, in creation order."""

    topics: list[TopicEntry]
    next_page_token: str | None


class BatchPage(Struct, array_like=True, frozen=True):
    """Record batches of one partition, and the cursor after them."""

    batches: bytes
    cursor: str


class Diagnosis(Struct, array_like=True, frozen=True):
    """Why a subscription or group makes no progress or loses messages, and what to do."""

    code: str
    severity: Literal["warning", "info"]
    detail: str
    action: str


class GroupEntry(Struct, array_like=True, frozen=True):
    """A consumer group in a list. ``lag`` is None if it is unknown."""

    name: str
    state: str
    coordinator: str
    topics: list[str]
    members_count: int
    lag: int | None
    lag_s: float | None = None
    diagnosis: Diagnosis | None = None


class GroupList(Struct, array_like=True, frozen=True):
    """One page of the groups that the node ``node_id`` coordinates, in name order."""

    groups: list[GroupEntry]
    has_more: bool
    node_id: str


class DiagnosisPage(Struct, array_like=True, frozen=True):
    """Warnings by subscription. Unless ``last_name`` is None, later names were not checked."""

    warnings: dict[str, Diagnosis]
    last_name: str | None
    is_complete: bool = True


class ActivitySeries(Struct, array_like=True, frozen=True):
    """One column of samples per metric, oldest first. ``topics`` are those of a subscription."""

    name: str
    topics: list[str]
    columns: list[list[float]]


class ActivityReport(Struct, array_like=True, frozen=True):
    """A node's latest ``count`` samples. A series that began later has fewer."""

    node_id: str
    series: list[ActivitySeries]
    count: int
    age_s: float
    is_truncated: bool
    is_warming_up: bool


class DeliveryStatus(Struct, array_like=True, frozen=True):
    """The state of a message in one subscription. ``until_ns`` ends its lease or delay."""

    state: DeliveryState
    reason: str
    attempts: int | None = None
    until_ns: int | None = None
    blocked_by: str | None = None
    dead_letter: str | None = None
    redriven: bool = False


class ScheduleStatus(Struct, array_like=True, frozen=True):
    """A schedule. ``error`` says why its next occurrence could not be published."""

    name: str
    config: ScheduleConfig
    progress: ScheduleProgress
    error: str | None = None


class BeginResult(Struct, array_like=True, frozen=True):
    """The producer of a one-request transaction. With a ``receipt``, it has already committed."""

    producer: Producer
    receipt: bytes | None


class KeyClaim(Struct, array_like=True, frozen=True, gc=False):
    """An idempotency key, and the producer ids of earlier claims that cannot have committed it."""

    key_id: str
    replaces: tuple[int, ...]


class KeyLookup(Struct, array_like=True, frozen=True):
    """The receipts of the transaction that committed a key, if any, and the claims examined."""

    receipts: bytes | None
    producer_ids: tuple[int, ...]


class TransactionDescription(Struct, array_like=True, frozen=True):
    """A transactional id. ``age_ms`` is 0 unless it has an open transaction."""

    transactional_id: str
    state: TransactionState
    producer: Producer
    timeout_ms: int
    started_ns: int
    age_ms: int
    partitions: list[tuple[str, int]]
    groups: list[str]
    owner: str
    coordinator: str


class Participants(Struct, array_like=True, frozen=True):
    """Partitions and consumer groups of a transaction."""

    partitions: tuple[TopicPartition, ...] = ()
    groups: tuple[str, ...] = ()


class TransactionBatch(Struct, array_like=True, frozen=True):
    """The messages of an HTTP transaction for one partition, as (index in the request, JSON).

    The JSON is ``bytes``, or ``str`` below feature level 10. The engine checks its type.
    """

    topic: str
    target: TopicPartition
    messages: Annotated[list[tuple[Annotated[int, Meta(ge=0)], Any]], Meta(min_length=1)]

    @property
    def first_index(self) -> int:
        return self.messages[0][0]


class BatchReceipt(Struct, array_like=True, frozen=True):
    """Where a batch was stored. ``timestamp`` and ``durability`` are as in an HTTP receipt."""

    topic_id: int
    partition: int
    base_offset: int
    timestamp: str
    durability: dict[str, str | int]


class TopicBacklog(Struct, array_like=True, frozen=True):
    """A subscription's unsettled messages in one topic. A time is 0 if there is none.

    ``spans`` has, by partition, the number of offsets from the first unsettled message on.
    """

    messages: int
    spans: dict[int, int]
    oldest_ns: int
    last_due_ns: int
    has_all_due_times: bool


class AppendResult(Struct, array_like=True, frozen=True):
    """A receipt per batch, and the time for which a 0.3.0 leader throttles the publisher.

    ``blocked`` has the base offsets of the batches that may follow another open transaction. The
    batches are durable once the sender has confirmed the ``unconfirmed`` ends.
    """

    receipts: list[BatchReceipt]
    blocked: list[tuple[TopicPartition, int]]
    pause_s: Annotated[float, Meta(ge=0, le=1)]
    unconfirmed: list[LeaderEnd] = []


class UnconfirmedClaims(Struct, frozen=True):
    """The indexes of the rejected keys, and the ends that the sender must confirm for the others."""

    rejected: list[int]
    unconfirmed: list[LeaderEnd]


class RecordFailure(Struct, array_like=True, frozen=True):
    """The records of a batch that failed with one error code. ``detail`` is that of the first."""

    code: str
    detail: str
    is_retryable: bool
    indexes: list[Annotated[int, Meta(ge=0, lt=2**31)]]


class Operation(Struct, Generic[Result], array_like=True, frozen=True):
    """A request that runs on the leader of one slot and returns a ``Result``."""

    is_write: ClassVar[bool] = False
    """A write needs a quorum, and is not retried once it may have reached the leader."""
    is_delivery: ClassVar[bool] = False
    """Whether the slot is that of a subscription, a consumer group or a schedule."""
    is_node_local: ClassVar[bool] = False
    """Whether it runs on the node that receives it; see ``OperationRouter.run_on``."""
    allows_stale_errors: ClassVar[bool] = False
    """Whether a missing or conflicting object is reported without a Raft barrier."""
    feature: ClassVar[Feature] = Feature.BASE
    """The feature that every member must support before the operation is sent to a peer."""

    @classmethod
    def result_type(cls) -> Any:
        """Return the type argument that the subclass gave for ``Result``."""
        return get_args(vars(cls)["__orig_bases__"][0])[0]


class DescribeTopic(Operation[TopicDescription], tag=1, frozen=True):
    """Describe a topic as the leader of ``partition`` sees it."""

    # Kafka clients poll for unknown topics, and every auto-creation starts with a miss.
    allows_stale_errors: ClassVar[bool] = True
    topic: str
    partition: _Partition = 0


class ListTopics(Operation[TopicList], tag=2, frozen=True):
    """List topics for a node that does not know them all. ``page_token`` is empty at first."""

    page_token: str


class PutTopic(Operation[TopicDescription], tag=3, frozen=True):
    """Create a topic or change the settings in ``config``, which the sender has validated."""

    is_write: ClassVar[bool] = True
    topic: str
    config: dict[str, Any]
    mode: PutMode = "any"


class DeleteTopic(Operation[str], tag=4, frozen=True):
    """Delete a topic and return its id. If ``topic_id`` is given, the topic must have that id."""

    is_write: ClassVar[bool] = True
    topic: str
    topic_id: str | None = None


class PurgeTopic(Operation[None], tag=5, frozen=True):
    """Remove the messages below one offset per partition, if the topic's id is ``topic_id``."""

    is_write: ClassVar[bool] = True
    topic: str
    topic_id: str
    below: list[Annotated[int, Meta(ge=0)]]


class PublishRecord(Operation[None], tag=6, frozen=True):
    """Durably append a one-record batch. ``key`` and ``idempotency_key`` are those of its record."""

    is_write: ClassVar[bool] = True
    topic: str
    batch: bytes
    key: bytes | None
    idempotency_key: str

    def partition(self, engine: Engine) -> int | None:
        """Return the partition that the leader will choose, or None if the topic is unknown here."""
        if (known := engine.topic_get(self.topic)) is None:
            return None
        count = len(known["partitions"])
        if self.key is None:
            return partition_of(self.idempotency_key.encode(), count, "xxh3")
        return partition_of(self.key, count, str(known["config"]["partitioner"]))


class PublishRecords(Operation[list[RecordFailure]], tag=40, frozen=True):
    """Durably append the records of a batch, each deduplicated by its own idempotency key.

    ``partition`` only selects the leader, which partitions the records by their keys.
    """

    is_write: ClassVar[bool] = True
    topic: str
    partition: _Partition
    batch: bytes


class ReadPartition(Operation[BatchPage], tag=7, frozen=True):
    """Read one page of the messages that have all of ``headers``.

    ``start`` is ``offset:N`` or ``time:RFC3339``. If that offset was removed, the page is empty.
    """

    topic: str
    partition: _Partition
    start: str
    headers: dict[str, str]


class ExplainDelivery(Operation[DeliveryStatus], tag=8, frozen=True):
    """Explain what a subscription has done with a message."""

    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str


class DescribeBacklog(Operation[TopicBacklog], tag=42, frozen=True):
    """Describe a subscription's backlog in one topic."""

    feature: ClassVar[Feature] = Feature.TOPIC_BACKLOGS
    is_delivery: ClassVar[bool] = True
    subscription: str
    topic_id: int


class ListGroups(Operation[GroupList], tag=9, frozen=True):
    """List the groups that the caller may see, of the node that serves the slot ``leader_of``."""

    is_delivery: ClassVar[bool] = True
    leader_of: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    prefix: str
    page_token: str
    limit: Annotated[int, Meta(ge=1)]
    required_slots: tuple[Slot, ...] = ()
    """The request fails unless the node also serves these slots."""
    only_stuck: bool = False
    """Whether to list only the groups that had a warning when they were last measured."""


class FindAppendTimes(Operation[list[int | None]], tag=43, frozen=True):
    """Return the append time of the first readable record from each offset on, or 0 without one.

    The partitions have one leader. It may return fewer results, and None for a failed lookup.
    """

    feature: ClassVar[Feature] = Feature.GROUP_DIAGNOSES
    queries: _PartitionQueries


class FindOffsets(Operation[list[int | None]], tag=44, frozen=True):
    """Like ``FindAppendTimes``, for the first offset that has at least each timestamp, or the end."""

    feature: ClassVar[Feature] = Feature.GROUP_DIAGNOSES
    queries: _PartitionQueries


class ReportActivity(Operation[ActivityReport], tag=32, frozen=True):
    """Return the recent rates and backlogs of the node that leads the slot ``leader_of``."""

    scope: ActivityScope
    count: Annotated[int, Meta(ge=1, le=ACTIVITY_SAMPLES_MAX)]
    name: str | None
    leader_of: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)] = 0


class ListDiagnoses(Operation[DiagnosisPage], tag=37, frozen=True):
    """Diagnose the subscriptions after a name, on the node that leads the slot ``leader_of``."""

    feature: ClassVar[Feature] = Feature.QUEUES
    leader_of: Slot
    after: str


class ReportCapacity(Operation[NodeReport], tag=71, frozen=True):
    """Return a node's resource usage and the growth of its topics."""

    is_node_local: ClassVar[bool] = True
    feature: ClassVar[Feature] = Feature.CAPACITY_REPORTS


class ExchangeStoredBytes(Operation[_BytesByUser | None], tag=85, frozen=True):
    """Report the bytes that count against storage quotas on a node, and return those of the others.

    Unless ``is_full``, both have only the changes since the exchange with the previous ``sequence``.
    The result is None if the coordinator does not have that exchange.
    """

    feature: ClassVar[Feature] = Feature.TOPIC_QUOTAS
    node_id: str
    by_user: _BytesByUser
    sequence: int = 0
    is_full: bool = True


class ReservePartitions(Operation[None], tag=86, frozen=True):
    """Count a topic as having ``count`` partitions for the quotas. A count of 0 ends that."""

    feature: ClassVar[Feature] = Feature.TOPIC_QUOTAS
    topic: str
    count: Annotated[int, Meta(ge=0, le=PARTITIONS_MAX)]


class DescribeGroupConfig(Operation[GroupConfig], tag=10, frozen=True):
    """Return a consumer group's config, which is the default if the group does not exist."""

    is_delivery: ClassVar[bool] = True
    group: str


class ConfigureGroup(Operation[GroupConfig], tag=11, frozen=True):
    """Set the given fields of a consumer group's config, and return the config."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    group: str
    changes: dict[str, int | None]


class CancelDelivery(Operation[CancelResult], tag=12, frozen=True):
    """Cancel a message in one subscription."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str


class PromoteDelivery(Operation[PromoteResult], tag=41, frozen=True):
    """Make a delayed or retrying message due now in one subscription."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    subscription: str
    message_id: str


class PutSchedule(Operation[tuple[ScheduleStatus, bool]], tag=13, frozen=True):
    """Create or replace a schedule that the sender has validated. Return it and whether it is new."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    name: str
    config: ScheduleConfig


class DescribeSchedule(Operation[ScheduleStatus], tag=14, frozen=True):
    """Return a schedule."""

    is_delivery: ClassVar[bool] = True
    name: str


class DeleteSchedule(Operation[None], tag=15, frozen=True):
    """Delete a schedule."""

    is_write: ClassVar[bool] = True
    is_delivery: ClassVar[bool] = True
    name: str


class ListSchedules(Operation[list[ScheduleStatus]], tag=16, frozen=True):
    """List the schedules in ``slots``, which one node must serve, without their messages."""

    is_delivery: ClassVar[bool] = True
    slots: Annotated[list[Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]], Meta(min_length=1)]
    prefix: str
    after: str
    limit: Annotated[int, Meta(ge=1)]


class AppendTransaction(Operation[AppendResult], tag=17, frozen=True):
    """Durably append an HTTP transaction's batches for one leader. ``address`` is the client's.

    With ``sender_verifies``, the sender is the coordinator, and checks the transaction itself. With
    ``sender_confirms``, it follows these slots, and can confirm their commit.
    """

    is_write: ClassVar[bool] = True
    producer: Producer
    batches: Annotated[list[TransactionBatch], Meta(min_length=1)]
    address: str
    sender_verifies: bool = False
    sender_confirms: bool = False


class AwaitStableOffsets(Operation[None], tag=18, frozen=True):
    """Wait briefly until these offsets, in partitions of one leader, are readable."""

    offsets: Annotated[list[tuple[TopicPartition, int]], Meta(min_length=1)]


class BeginTransaction(Operation[BeginResult], tag=20, frozen=True):
    """Begin an unshared HTTP transaction as version 0.3.0 does, unless its id has committed."""

    is_write: ClassVar[bool] = True
    transactional_id: str
    partitions: tuple[TopicPartition, ...]
    owner: str
    timeout_ms: int
    retention_ms: int


class EndTransaction(Operation[None], tag=21, frozen=True):
    """Commit an HTTP transaction with a receipt, or abort it if that is None.

    A shared one gives the number of its requests, and the ``partitions`` that it has sent batches to.
    """

    is_write: ClassVar[bool] = True
    transactional_id: str
    producer: Producer
    receipt: bytes | None
    requests_count: Annotated[int, Meta(ge=0)] = 1
    partitions: tuple[TopicPartition, ...] | None = None


class BeginSharedTransaction(Operation[Producer], tag=50, frozen=True):
    """Begin a shared transaction under a new id. Its receipts will be kept for ``window_s``."""

    is_write: ClassVar[bool] = True
    feature: ClassVar[Feature] = Feature.SHARED_TRANSACTIONS
    transactional_id: str
    partitions: Annotated[tuple[TopicPartition, ...], Meta(min_length=1)]
    owner: str
    timeout_ms: int
    window_s: Annotated[int, Meta(ge=0)]


class ClaimKeys(Operation[list[int] | UnconfirmedClaims], tag=51, frozen=True):
    """Durably claim keys of one leader for a transaction. Return the indexes of the rejected ones."""

    is_write: ClassVar[bool] = True
    feature: ClassVar[Feature] = Feature.SHARED_TRANSACTIONS
    producer_id: int
    owner: str
    window_s: Annotated[int, Meta(ge=1)]
    claims: Annotated[list[KeyClaim], Meta(min_length=1)]
    sender_confirms: bool = False


class FindReceipts(Operation[KeyLookup], tag=52, frozen=True):
    """Find out whether a transaction has committed a key. One that stays open is aborted."""

    is_write: ClassVar[bool] = True
    feature: ClassVar[Feature] = Feature.SHARED_TRANSACTIONS
    key_id: str
    owner: str


class ReadReceipts(Operation[bytes | None], tag=53, frozen=True):
    """Return a key's receipts if this transaction commits it. One that stays open is aborted."""

    is_write: ClassVar[bool] = True
    feature: ClassVar[Feature] = Feature.SHARED_TRANSACTIONS
    producer_id: int
    key_id: str
    owner: str


class VerifyParticipants(Operation[tuple[Reason, str] | None], tag=22, frozen=True):
    """Check that a transaction includes the participants, or add them. Return any rejection.

    A Kafka request must also name the producer's ``transactional_id``, and may use it as ``principal``.
    """

    is_write: ClassVar[bool] = True
    producer: Producer
    participants: Participants
    adds_participants: bool = False
    transactional_id: str | None = None
    principal: Principal | None = None


class WriteMarkers(Operation[list[int]], tag=23, frozen=True):
    """Durably end a transaction in participants of one leader, and return the slots that are done.

    A slot is skipped unless it has the epoch in ``leader_epochs``. ``number`` increases with each
    attempt of the sender, and ``is_retry`` means that an earlier attempt may still be under way.
    The receiver must first confirm the commit of ``unconfirmed_decision``, or else skip all slots.
    """

    is_write: ClassVar[bool] = True
    marker: Marker
    participants: Participants
    leader_epochs: Annotated[dict[Slot, int], Meta(min_length=1)]
    number: int
    is_retry: bool
    unconfirmed_decision: list[LeaderEnd] = []


class FindOrphans(Operation[Participants], tag=24, frozen=True):
    """Return the participants that will never get a marker from this producer's coordinator."""

    is_write: ClassVar[bool] = True
    producer_id: int
    participants: Participants


class AbortTransaction(Operation[TransactionDescription], tag=25, frozen=True):
    """Abort an ongoing transaction and fence its producer. Return the state before the abort."""

    is_write: ClassVar[bool] = True
    transactional_id: str


class AbortProducer(Operation[bool], tag=26, frozen=True):
    """Abort a producer's transaction like a timeout does. Return False if none is ongoing."""

    is_write: ClassVar[bool] = True
    producer: Producer
    reason: str


class DescribeTransaction(Operation[TransactionDescription], tag=27, frozen=True):
    """Describe a transactional id."""

    transactional_id: str


class ListOpenTransactions(Operation[list[TransactionDescription]], tag=28, frozen=True):
    """List the oldest open transactions of the node that leads the slot ``leader_of``."""

    leader_of: Slot
    required_slots: tuple[Slot, ...] = ()
    """The request fails unless the node serves these slots."""


class UserChanges(Struct, array_like=True, frozen=True):
    """The records of each hash range that differs. ``version`` is None if more ranges differ."""

    ranges: dict[Annotated[int, Meta(ge=0, lt=RANGES_COUNT)], dict[bytes, bytes]]
    version: UsersVersion | None


class UserWrite(Struct, array_like=True, frozen=True):
    """A new user record, or None to delete it, and the digest of the value that it replaces."""

    key: bytes
    expected_digest: bytes
    value: bytes | None


class UsersWritten(Struct, array_like=True, frozen=True):
    """The members that have not confirmed a committed change."""

    unconfirmed_nodes: list[str]


class GetUsersVersion(Operation[UsersVersion], tag=91, frozen=True):
    """Return the version that includes every completed change to users."""

    feature: ClassVar[Feature] = Feature.USERS


class WatchUsers(Operation[UserChanges], tag=92, frozen=True):
    """Confirm that a node has applied ``version``, and wait up to ``wait_s`` for a newer one."""

    feature: ClassVar[Feature] = Feature.USERS
    node_id: str
    version: UsersVersion
    digests: Annotated[list[bytes], Meta(min_length=RANGES_COUNT, max_length=RANGES_COUNT)]
    wait_s: Annotated[float, Meta(ge=0, le=30)]


class WriteUsers(Operation[UsersWritten | None], tag=93, frozen=True):
    """Replace user records. If one differs from the expected value, do nothing and return None."""

    feature: ClassVar[Feature] = Feature.USERS
    is_write: ClassVar[bool] = True
    writes: list[UserWrite]


UserOperation = GetUsersVersion | WatchUsers | WriteUsers

CoordinatorOperation = (
    BeginTransaction
    | EndTransaction
    | BeginSharedTransaction
    | ClaimKeys
    | FindReceipts
    | ReadReceipts
    | VerifyParticipants
    | FindOrphans
    | AbortTransaction
    | AbortProducer
    | DescribeTransaction
    | ListOpenTransactions
)

ScheduleOperation = PutSchedule | DescribeSchedule | DeleteSchedule | ListSchedules

AnyOperation = (
    DescribeTopic
    | ListTopics
    | PutTopic
    | DeleteTopic
    | PurgeTopic
    | ExchangeStoredBytes
    | ReservePartitions
    | PublishRecord
    | PublishRecords
    | ReadPartition
    | ExplainDelivery
    | DescribeBacklog
    | ListDiagnoses
    | ListGroups
    | FindAppendTimes
    | FindOffsets
    | ReportActivity
    | ReportCapacity
    | DescribeGroupConfig
    | ConfigureGroup
    | CancelDelivery
    | PromoteDelivery
    | ScheduleOperation
    | UserOperation
    | AppendTransaction
    | AwaitStableOffsets
    | CoordinatorOperation
    | WriteMarkers
)


def slot_of_operation(operation: AnyOperation, engine: Engine) -> int:
    """Return the slot whose leader runs an operation, according to the metadata in ``engine``."""
    match operation:
        case PutTopic(topic) | DeleteTopic(topic) | PurgeTopic(topic):
            return slot_of(topic, 0)
        case (
            DescribeTopic(topic, partition)
            | ReadPartition(topic, partition)
            | PublishRecords(topic, partition)
        ):
            # The leader of partition 0 knows whether a topic that is unknown here exists.
            known = engine.topic_get(topic) if partition else None
            return slot_of(
                topic, partition if known and partition < len(known["partitions"]) else 0
            )
        case PublishRecord(topic):
            return slot_of(topic, operation.partition(engine) or 0)
        case (
            ExplainDelivery(name)
            | DescribeBacklog(name)
            | CancelDelivery(name)
            | PromoteDelivery(name)
            | PutSchedule(name)
            | DescribeSchedule(name)
            | DeleteSchedule(name)
        ):
            return slot_of_subscription(name)
        case GetUsersVersion() | WatchUsers() | WriteUsers():
            return COORDINATOR_SLOT
        case ListSchedules(slots):
            return slots[0]
        case (
            ListGroups(leader_of)
            | ListDiagnoses(leader_of)
            | ListOpenTransactions(leader_of)
            | ReportActivity(leader_of=leader_of)
        ):
            return leader_of
        case (
            BeginTransaction(name)
            | EndTransaction(name)
            | BeginSharedTransaction(name)
            | FindReceipts(name)
            | AbortTransaction(name)
            | DescribeTransaction(name)
        ):
            return slot_of_transaction(name)
        case VerifyParticipants(producer) | AbortProducer(producer):
            return slot_of_producer(producer.producer_id)
        case ClaimKeys(claims=claims):
            return slot_of_transaction(claims[0].key_id)
        case FindOrphans(producer_id) | ReadReceipts(producer_id):
            return slot_of_producer(producer_id)
        case AppendTransaction(_, batches):
            return batches[0].target.slot
        case AwaitStableOffsets(offsets) | FindAppendTimes(offsets) | FindOffsets(offsets):
            return offsets[0][0].slot
        case WriteMarkers():
            return next(iter(operation.leader_epochs))
        case DescribeGroupConfig(group) | ConfigureGroup(group):
            return slot_of_group(group)
        case ListTopics() | ReportCapacity() | ExchangeStoredBytes() | ReservePartitions():
            return COORDINATOR_SLOT
