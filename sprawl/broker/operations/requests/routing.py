"""The union of all operations, and the slot on which each one runs."""

from sprawl._native import slot_of
from sprawl.broker.engine import Engine
from sprawl.broker.operations.requests.groups import ConfigureGroup, DescribeGroupConfig, ListGroups
from sprawl.broker.operations.requests.idempotency_keys import (
    CheckKeys,
    FindSettledOffsets,
    InspectJobs,
)
from sprawl.broker.operations.requests.messages import (
    FindAppendTimes,
    FindOffsets,
    PublishRecord,
    PublishRecords,
    PutReply,
    ReadPartition,
)
from sprawl.broker.operations.requests.monitoring import (
    ListDiagnoses,
    ReportActivity,
    ReportCapacity,
)
from sprawl.broker.operations.requests.schedules import (
    DeleteSchedule,
    DescribeSchedule,
    ListSchedules,
    PutSchedule,
    ScheduleOperation,
)
from sprawl.broker.operations.requests.subscriptions import (
    CancelDelivery,
    DescribeBacklog,
    ExplainDelivery,
    PromoteDelivery,
)
from sprawl.broker.operations.requests.topics import (
    DeleteTopic,
    DescribeTopic,
    ExchangeStoredBytes,
    ListTopics,
    PurgeTopic,
    PutTopic,
    ReservePartitions,
)
from sprawl.broker.operations.requests.transactions import (
    AbortProducer,
    AbortTransaction,
    AppendTransaction,
    AwaitStableOffsets,
    BeginSharedTransaction,
    BeginTransaction,
    ClaimKeys,
    CoordinatorOperation,
    DescribeTransaction,
    EndTransaction,
    FindOrphans,
    FindReceipts,
    ListOpenTransactions,
    ReadReceipts,
    VerifyParticipants,
    WriteMarkers,
)
from sprawl.broker.operations.requests.users import (
    GetUsersVersion,
    UserOperation,
    WatchUsers,
    WriteUsers,
)
from sprawl.delivery.groups.offsets import slot_of_group
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.delivery.transactions.records import slot_of_producer, slot_of_transaction
from sprawl.model import COORDINATOR_SLOT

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
    | CheckKeys
    | FindSettledOffsets
    | InspectJobs
    | PutReply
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
        case PutTopic(topic) | DeleteTopic(topic) | PurgeTopic(topic) | PutReply(topic):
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
            | InspectJobs(name)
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
            | CheckKeys(leader_of)
            | FindSettledOffsets(leader_of)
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
