"""The services of this node that every client protocol shares, and their background tasks."""

import asyncio
import uuid
from collections.abc import Sequence
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from sprawl.broker.activity.recorder import ActivityRecorder
from sprawl.broker.atomic_publish.appender import TransactionAppender
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.cancellation import Cancellation
from sprawl.broker.dead_letters.depth import DeadLetterDepth
from sprawl.broker.dead_letters.redrive_manager import RedriveManager
from sprawl.broker.dead_letters.writer import DeadLetterWriter
from sprawl.broker.diagnosis.service import Diagnoses
from sprawl.broker.disk_waits import DiskCallbacks, DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.explain.listing import list_local_messages
from sprawl.broker.explain.message_state import inspect_message
from sprawl.broker.groups.expiry import GroupExpiry
from sprawl.broker.groups.lag import GroupLag
from sprawl.broker.groups.listing import GroupListing
from sprawl.broker.groups.monitor import GroupMonitor
from sprawl.broker.idempotency.key_checks import KeyChecks
from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.loss_warnings.service import LossWarnings, log_topic_warnings
from sprawl.broker.messages.publish import publish_local, publish_records_local
from sprawl.broker.messages.read import read_local
from sprawl.broker.mirrors.status import MirrorMonitor
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.access import Change, OperationAccess
from sprawl.broker.operations.requests.base import Caller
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
from sprawl.broker.operations.requests.routing import AnyOperation
from sprawl.broker.operations.requests.schedules import (
    DeleteSchedule,
    DescribeSchedule,
    ListSchedules,
    PutSchedule,
)
from sprawl.broker.operations.requests.subscriptions import (
    CancelDelivery,
    DeliveryStatus,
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
    AppendTransaction,
    AwaitStableOffsets,
    CoordinatorOperation,
    WriteMarkers,
)
from sprawl.broker.operations.requests.users import UserOperation
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.peers import Peers
from sprawl.broker.promotion import Promotion
from sprawl.broker.replies import ReplyStore
from sprawl.broker.reply_forwarder import ReplyForwarder
from sprawl.broker.schedules.admin import ScheduleAdmin
from sprawl.broker.schedules.publisher import SchedulePublisher
from sprawl.broker.search.cloud_scan import CloudKeyScan
from sprawl.broker.search.key_search import MessageSearch
from sprawl.broker.storage.compaction import Compactions
from sprawl.broker.subscriptions.access import require_dead_letter_acls
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.cursor_check import rewind_cursor
from sprawl.broker.subscriptions.idempotent_pull import IdempotentPulls
from sprawl.broker.subscriptions.legacy import Delivery, LegacySubscriptionLogger, log_delivery
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.tiers import NO_TIERS, Tiers
from sprawl.broker.timestamps.lookup import TimeLookup
from sprawl.broker.timestamps.service import Timestamps
from sprawl.broker.topics.acknowledged import AcknowledgedRetention
from sprawl.broker.topics.admin import TopicAdmin
from sprawl.broker.topics.lookup import describe_topic, find_topic, list_topics
from sprawl.broker.topics.partitioner_warnings import log_partitioner_mismatches
from sprawl.broker.transactions.revocation import RevocationMonitor
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.broker.transactions.service import Transactions
from sprawl.broker.users.cache import UserCache
from sprawl.broker.users.coordinator import UserCoordinator
from sprawl.broker.users.directory import UserDirectory
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offsets import Groups, group_subscription_name
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.rpc.messages import (
    Cancel,
    CursorEntry,
    Inspect,
    ListMessages,
    MessagePage,
    MessageState,
    Promote,
    PromotedRetries,
    PromoteRetries,
    RejectedLetter,
)
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.watcher import Watcher
from sprawl.errors import NotAvailable
from sprawl.metrics.limit_usage import LimitMonitor
from sprawl.predictor.capacity.report import NodeReport
from sprawl.predictor.predictor import Predictor
from sprawl.security.authenticator import RuleAuthenticator


class DeliveryComponents(Protocol):
    """The parts of ``sprawl.delivery`` that ``sprawl.node`` has built."""

    @property
    def subscriptions(self) -> Subscriptions: ...
    @property
    def groups(self) -> Groups: ...
    @property
    def push(self) -> PushManager: ...


class Notifications(DiskCallbacks, Watcher, Protocol):
    """The listener's notifications of commits, disk reads and new messages."""


class LocalBroker:
    """The services that a node's HTTP and Kafka handlers share. Disabled services are None.

    Use ``operations`` for anything that another node may have to execute.
    """

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        delivery: DeliveryComponents,
        *,
        spawn: Spawn,
        tiers: Tiers = NO_TIERS,
        peers: Peers | None = None,
        partitions: Partitions | None = None,
        predictor: Predictor | None = None,
        authenticator: RuleAuthenticator | None = None,
    ) -> None:
        self.engine: Final = engine
        self.view: Final = view
        self.delivery: Final = delivery.subscriptions
        self.groups: Final = delivery.groups
        self.push: Final = delivery.push
        self.disk_tier = tiers.disk
        self.cloud: Final = tiers.cloud
        self.backups: Final = tiers.backups
        self.compactions: Final = Compactions(view, tiers, peers, spawn)
        self.peers = peers
        self.partitions: Final = partitions
        self.predictor: Final = predictor
        self.authenticator: Final = authenticator
        self.limits: Final = LimitMonitor()
        self.mirrors: Final = MirrorMonitor(engine, view.now_ns)
        self.replies: Final = ReplyStore()
        self.disk_waits: Final = DiskWaits(tiers.find_key, tiers.find_checkpointed_key)
        router = OperationRouter(
            engine, view, peers, self._execute_operation, lambda: self.groups.is_routed_by_name
        )
        self.operations: Final = router
        self._reply_forwarder: Final = ReplyForwarder(self.replies, engine, view, router)
        slots = ServedSlots(engine, view, self.delivery.table.slots, self.disk_waits, peers)
        self.follower_commits: Final = slots.follower_commits
        self._user_coordinator: Final = UserCoordinator(self.delivery.users, slots, peers, spawn)
        self.users: Final = (
            None
            if authenticator is None
            else UserDirectory(authenticator, UserCache(authenticator, router, slots), router, view)
        )
        self.topics: Final = TopicAdmin(
            engine, view, router, self.wait_propagated, partitions, tiers.disk, peers
        )
        self.timestamps: Final = Timestamps(
            engine, self.delivery, self.disk_waits, tiers.lookups, view.now_ns
        )
        self.pulls: Final = Pulls(self.delivery, self.disk_waits, engine.mark)
        self.acks: Final = Acks(self.delivery, self.disk_waits, engine.mark)
        self.idempotent_pulls: Final = IdempotentPulls(self.pulls, self.acks, spawn)
        self.redrives: Final = RedriveManager(self.delivery, engine, self.disk_waits, router, spawn)
        self.dead_letter_depth: Final = DeadLetterDepth(
            engine, router, partitions, self.redrives, spawn
        )
        cloud_scan = CloudKeyScan(
            engine, self.disk_waits, self.delivery, tiers.keys_indexed_since_ns
        )
        self.search: Final = MessageSearch(engine, self.disk_waits, view, partitions, cloud_scan)
        self.cancellation: Final = Cancellation(engine, self.disk_waits, self.delivery, router)
        self._settled_offsets: Final = SettledOffsets(engine, view, self.delivery, router)
        self._key_checks: Final = KeyChecks(self._settled_offsets, self.disk_waits, spawn)
        self.promotion: Final = Promotion(engine, self.disk_waits, self.delivery, router)
        self.schedules: Final = ScheduleAdmin(
            engine, view, router, self.delivery, self.wait_durable
        )
        self.schedule_publisher: Final = SchedulePublisher(
            self.delivery.schedules, view, router, authenticator, self.wait_durable, spawn
        )
        self.activity: Final = ActivityRecorder(engine, view, self.delivery.metrics)
        self.transactions: Final = Transactions(
            slots,
            self.delivery.transactions,
            self.groups,
            router,
            authenticator,
            spawn,
        )
        if tiers.cloud is not None:
            self.transactions.participant.keeps_offset_history = True
            tiers.cloud.track_transactions(self.transactions.count_writes)
        if tiers.backups is not None:
            tiers.backups.leader.commit_gate = self.transactions.coordinator.commit_gate
        self.atomic_publisher: Final = AtomicPublisher(
            engine, view, peers, router, self.transactions, spawn
        )
        self._transaction_appender: Final = TransactionAppender(
            engine, view, self.disk_waits, self.transactions.participant
        )
        self.diagnoses: Final = Diagnoses(
            engine, view, router, self.delivery, self.push, partitions
        )
        self.loss_warnings: Final = LossWarnings(
            engine, view, router, self.delivery, partitions, self.disk_waits
        )
        self.time_lookup: Final = TimeLookup(engine, view, router, self.timestamps, self.disk_waits)
        self.group_monitor: Final = GroupMonitor(
            engine=engine,
            partitions=partitions,
            times=self.time_lookup,
            subscription_names=self.delivery.table.by_name,
            now_ns=view.now_ns,
        )
        self.group_lag: Final = GroupLag(self.groups, self.group_monitor)
        self.group_listing: Final = GroupListing(
            view, router, self.delivery, self.groups, self.group_monitor
        )
        self.logged_subscriptions = LegacySubscriptionLogger(
            engine,
            now_ns=view.now_ns,
            new_id=lambda: str(uuid.uuid4()),
            on_delivery=self._log_legacy_delivery,
        )
        self.dead_letter_writer: Final = DeadLetterWriter(
            engine, self.disk_waits, router, view, self.delivery.writer, spawn
        )
        self._access: Final = OperationAccess(
            view.node_id, requires_credential=authenticator is not None
        )
        self._revocations: Final = (
            None if authenticator is None else RevocationMonitor(self.transactions, authenticator)
        )
        self._blocking_transactions: Final = tiers.blocking_transactions
        self._spawn: Final = spawn
        self._tasks: list[asyncio.Task[None]] = []
        if authenticator is not None:
            authenticator.topic_quotas.watch(self.topics.quotas.set_quota)
            self.dead_letter_writer.authorize = partial(
                require_dead_letter_acls, authenticator, engine
            )
        if partitions is not None:
            partitions.search_local = self.search.serve

    def start(self, notifications: Notifications) -> None:
        """Start delivering, and run the background tasks."""
        self.logged_subscriptions.attach(notifications)
        self.disk_waits.attach(notifications)
        self.delivery.table.attach(notifications)
        self.delivery.broker = self
        self.delivery.scheduler.dead_letters = self.dead_letter_writer
        self._key_checks.start()
        self.push.start()
        self.redrives.start()
        self.schedule_publisher.start()
        self.transactions.start(self._blocking_transactions)
        retention = AcknowledgedRetention(self.engine, self.delivery, self.disk_waits)
        group_expiry = GroupExpiry(
            self.engine, self.groups, self.delivery.table.by_name, self.view.now_ns
        )
        self._tasks = [
            self._spawn("broker.mirrors", self.mirrors.run()),
            self._spawn("broker.activity", self.activity.run()),
            self._spawn("broker.group-lag", self.group_lag.run()),
            self._spawn("broker.group-expiry", group_expiry.run()),
            self._spawn("broker.dead-letter-depth", self.dead_letter_depth.run(self.delivery)),
            self._spawn("broker.acknowledged-retention", retention.run()),
            self._spawn("broker.job-ids", self._settled_offsets.run()),
            self._spawn("broker.partitioner-warnings", log_partitioner_mismatches(self.engine)),
            self._spawn("broker.replies", self._reply_forwarder.run()),
            self._spawn("broker.time-index", self.timestamps.run_indexing()),
            self._spawn("broker.record-time-retention", self.timestamps.run_retention()),
        ]
        if self.users is not None:
            self._tasks.append(self._spawn("auth.users", self.users.cache.run()))
        if self._revocations is not None:
            self._tasks.append(self._spawn("broker.revocations", self._revocations.run()))
            self._tasks.append(self._spawn("broker.topic-quotas", self.topics.quotas.run()))

    def drain(self) -> None:
        """Stop leases, redrives and schedules, as the first step of a shutdown."""
        self.delivery.table.drain()
        self.redrives.stop()
        self.schedule_publisher.stop()

    async def wait_drained(self) -> None:
        """Forward held replies, and wait until pushes have ended and their acks are durable."""
        await self._reply_forwarder.forward()
        await self.push.drain()
        await self.disk_waits.synced(self.engine.mark(), is_patient=True)

    def stop(self) -> None:
        """Cancel the background tasks and save the open leases."""
        self.transactions.stop()
        self.compactions.stop()
        self.dead_letter_writer.stop()
        for task in self._tasks:
            task.cancel()
        self.delivery.writer.write_all(tuple(self.delivery.table.loaded_subscriptions))

    async def wait_durable(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout if the outcome is unknown."""
        await self.disk_waits.synced(self.engine.mark())

    async def wait_propagated(self) -> None:
        """Wait until a metadata change is durable and has reached the other nodes."""
        await self.wait_durable()
        if self.peers is not None:
            await self.peers.propagate_metadata()

    async def explain_delivery(self, subscription: str, message_id: str) -> DeliveryStatus:
        """Explain a message of a subscription that this node owns. Raises NotFound or Unavailable."""
        live = self.delivery.table.get(subscription)
        explainer = DeliveryExplainer(
            live, self.engine, self.disk_waits, self.operations, self.redrives, self.partitions
        )
        return await explainer.explain(message_id)

    # Requests from the owner of a subscription that has a shard here

    async def flush_dead_letters(self, live: LiveSubscription) -> list[RejectedLetter]:
        """Publish the subscription's pending dead letters on this node to its dead-letter topic.

        Returns the rejected ones. Raises Unavailable or Timeout.
        """
        return await self.dead_letter_writer.flush(live)

    async def inspect_message(self, live: LiveSubscription, request: Inspect) -> MessageState:
        """Return the delivery state of a message in a local partition. Raises Unavailable."""
        return await inspect_message(self.engine, self.disk_waits, live, request)

    async def cancel_message(self, live: LiveSubscription, request: Cancel) -> MessageState:
        """Durably cancel a message in a local partition. Raises Unavailable or Timeout."""
        return await self.cancellation.cancel_as_leader(live, request)

    async def promote_message(self, live: LiveSubscription, request: Promote) -> MessageState:
        """Durably promote a message in a local partition. Raises Unavailable or Timeout."""
        return await self.promotion.promote_as_leader(live, request)

    async def promote_retries(
        self, live: LiveSubscription, request: PromoteRetries
    ) -> PromotedRetries:
        """Durably promote the retries in the local partitions. Raises Unavailable or Timeout."""
        return await self.promotion.promote_local_retries(live, request)

    async def list_messages(self, live: LiveSubscription, request: ListMessages) -> MessagePage:
        """List the unsettled messages of the local partitions. Raises Unavailable."""
        return await list_local_messages(self.disk_waits, live, request)

    async def rewind_cursor(self, entries: Sequence[CursorEntry]) -> list[CursorEntry]:
        """Return the diverged entries of local partitions, rewound. Raises Unavailable."""
        return await rewind_cursor(self.engine, self.disk_waits, entries, self.view.now_ns())

    # Operations whose slot this node leads

    async def _execute_operation(self, operation: AnyOperation, caller: Caller | None) -> object:
        self._access.authorize(operation, caller)
        principal = None if caller is None else caller.principal
        result: object = None
        if isinstance(operation, CoordinatorOperation | WriteMarkers):
            return await self.transactions.execute(operation)
        if isinstance(operation, UserOperation):
            return await self._user_coordinator.execute(operation)
        match operation:
            case DescribeTopic(topic):
                result = describe_topic(find_topic(self.engine, topic), self.view.cluster)
            case ListTopics(page_token):
                result = list_topics(self.engine, page_token)
            case ExchangeStoredBytes():
                result = self.topics.quotas.serve_exchange(operation)
            case ReservePartitions():
                self.topics.quotas.serve_reservation(operation)
            case PublishRecord():
                await publish_local(self.engine, self.disk_waits, operation, self.view.now_ns())
            case PublishRecords():
                now_ns = self.view.now_ns()
                result = await publish_records_local(
                    self.engine, self.disk_waits, operation, now_ns
                )
            case CheckKeys():
                result = await self._key_checks.serve(operation)
            case InspectJobs(subscription):
                self.delivery.require_local_slot(subscription)
                result = await self._key_checks.inspect_jobs(operation)
            case FindSettledOffsets():
                result = await self._settled_offsets.serve(operation)
            case PutReply(topic, reply_id, reply, author):
                self.replies.put(topic, reply_id, reply, author)
            case AppendTransaction():
                result = await self._transaction_appender.append(operation)
            case AwaitStableOffsets():
                await self._transaction_appender.await_stable_offsets(operation)
            case ReadPartition():
                result = await read_local(self.engine, self.disk_waits, operation, self.view.now_ns)
            case ExplainDelivery(subscription, message_id):
                self.delivery.require_local_slot(subscription)
                result = await self.explain_delivery(subscription, message_id)
            case DescribeBacklog():
                result = await self.loss_warnings.describe_backlog(operation)
            case CancelDelivery():
                result = await self.cancellation.cancel_as_owner(operation)
            case PromoteDelivery():
                result = await self.promotion.promote_as_owner(operation)
            case PutSchedule() | DescribeSchedule() | DeleteSchedule() | ListSchedules():
                result = await self.schedules.execute(operation, principal)
            case ListDiagnoses(_, after):
                result = await self.diagnoses.local_page(principal, after)
            case ListGroups():
                result = await self.group_listing.local_page(principal, operation)
            case FindAppendTimes() | FindOffsets():
                result = await self.time_lookup.serve(operation)
            case ReportActivity():
                result = self.activity.report(operation)
            case ReportCapacity():
                result = self._capacity_report()
            case DescribeGroupConfig(group):
                self.delivery.require_local_slot(group_subscription_name(group))
                result = self.groups.configs.get(group)
            case _:
                with self._access.audited(operation, caller) as record_success:
                    result, status = await self._apply_change(operation)
                    record_success(status)
        return result

    async def _apply_change(self, change: Change) -> tuple[object, int]:
        """Apply a change. Return its result, and the status for its audit record."""
        match change:
            case PutTopic(name, config, mode):
                warnings = (
                    []
                    if mode == "create"
                    else await self.loss_warnings.check_topic(name, config, None)
                )
                topic, is_created = await self.topics.put(name, config, mode)
                log_topic_warnings(name, warnings)
                return describe_topic(topic, self.view.cluster), 201 if is_created else 200
            case DeleteTopic(name, topic_id):
                return await self.topics.delete(name, topic_id), 204
            case PurgeTopic(name, topic_id, below):
                return None, 200 if await self.topics.purge(name, below, topic_id) else 202
            case ConfigureGroup(name, changes):
                self.delivery.require_local_slot(group_subscription_name(name))
                updated = replace(self.groups.configs.get(name), **changes)
                self.groups.configure(name, updated)
                await self.wait_durable()
                return updated, 200

    def _capacity_report(self) -> NodeReport:
        if self.predictor is None:
            raise NotAvailable("its predictor is off (SPRAWL_ENABLE_AI)")
        return self.predictor.capacity_report(self.view.node_id)

    def _log_legacy_delivery(self, delivery: Delivery) -> None:
        # The subscription may have moved to another node and been deleted there.
        if delivery.subscription_id in self.delivery:
            log_delivery(delivery, logs_payload=self.view.log_payloads)
