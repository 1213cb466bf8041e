"""The services that request handlers use, grouped by the kind of client that needs them."""

import asyncio
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Coroutine
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from sprawl._native import Engine
from sprawl.broker.activity.recorder import ActivityRecorder
from sprawl.broker.atomic_publish.appender import TransactionAppender
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.dead_letters.depth import DeadLetterDepth
from sprawl.broker.dead_letters.letter_queues import LetterQueues
from sprawl.broker.dead_letters.move_tasks import MoveTasks
from sprawl.broker.dead_letters.protection import DeadLetterProtection
from sprawl.broker.dead_letters.redrive_manager import RedriveManager
from sprawl.broker.dead_letters.writer import DeadLetterWriter
from sprawl.broker.diagnosis.service import Diagnoses
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.explain.delivery import DeliveryExplainer
from sprawl.broker.groups.expiry import GroupExpiry
from sprawl.broker.groups.lag import GroupLag
from sprawl.broker.groups.listing import GroupListing
from sprawl.broker.groups.monitor import GroupMonitor
from sprawl.broker.groups.offset_lookups import OffsetLookups
from sprawl.broker.groups.start_offsets import StartOffsets
from sprawl.broker.idempotency.key_checks import KeyChecks
from sprawl.broker.idempotency.remote_replacements import RemoteReplacements
from sprawl.broker.idempotency.replace_rights import ReplaceRights
from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.interests.acknowledged import AcknowledgedRetention
from sprawl.broker.interests.backfill import HoldBackfill
from sprawl.broker.interests.delays import DelayHolds
from sprawl.broker.interests.service import Interests
from sprawl.broker.job_batches.service import JobBatches
from sprawl.broker.late_acks import LateAcks
from sprawl.broker.mirrors.history import MirrorHistory
from sprawl.broker.mirrors.status import MirrorMonitor
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.operations.router import OperationRouter, Table
from sprawl.broker.outcomes.history import HistoryDestination
from sprawl.broker.outcomes.replies import ReplyDestination
from sprawl.broker.outcomes.writer import OutcomeWriter
from sprawl.broker.peers import Peers
from sprawl.broker.replies import ReplyStore
from sprawl.broker.reply_forwarder import ReplyForwarder
from sprawl.broker.schedules.admin import ScheduleAdmin
from sprawl.broker.schedules.owners import ScheduleOwners
from sprawl.broker.schedules.publisher import SchedulePublisher
from sprawl.broker.search.cloud_scan import CloudKeyScan
from sprawl.broker.search.cluster_search import MessageSearch
from sprawl.broker.search.continuations import Continuations
from sprawl.broker.search.local_search import LocalSearch
from sprawl.broker.steps.cleaner import StepCleaner
from sprawl.broker.steps.service import Steps
from sprawl.broker.storage.compaction import Compactions
from sprawl.broker.storage.history_purge import HistoryPurge
from sprawl.broker.storage.state_cleanup import StateCleanup
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.colocation import Colocation
from sprawl.broker.subscriptions.idempotent_pull import IdempotentPulls
from sprawl.broker.subscriptions.legacy import Delivery, LegacySubscriptionLogger, log_delivery
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.tiers import NO_TIERS, Tiers
from sprawl.broker.timestamps.lookup import TimeLookup
from sprawl.broker.timestamps.service import Timestamps
from sprawl.broker.topics.admin import TopicAdmin
from sprawl.broker.topics.auto_creations import AutoCreations
from sprawl.broker.topics.creation_audit import audit_auto_created_topics
from sprawl.broker.topics.histories import HistoryTopics
from sprawl.broker.topics.partitioner_warnings import log_partitioner_mismatches
from sprawl.broker.topics.quota_charges import charged_topics
from sprawl.broker.transactions.revocation import RevocationMonitor
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.broker.transactions.service import Transactions
from sprawl.broker.users.cache import UserCache
from sprawl.broker.users.coordinator import UserCoordinator
from sprawl.broker.users.directory import UserDirectory
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.metrics.limit_usage import LimitMonitor
from sprawl.predictor.predictor import Predictor
from sprawl.security.authenticator import RuleAuthenticator


class DeliveryComponents(Protocol):
    """The parts of ``sprawl.delivery`` that ``sprawl.node`` has built."""

    @property
    def state(self) -> SlotState: ...
    @property
    def push(self) -> PushManager: ...


class BrokerServices(ABC):
    """The services that all handlers share, and the groups built on them. Disabled ones are None.

    Use ``operations`` for anything that another node may have to execute.
    """

    _table: ClassVar[Table]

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
        self.slot_state: Final = delivery.state
        self.delivery: Final = delivery.state.subscriptions
        self.groups: Final = delivery.state.groups
        self.tiers = tiers
        self.peers = peers
        self.partitions: Final = partitions
        self.authenticator: Final = authenticator
        self.disk_waits: Final = DiskWaits(tiers.find_key, tiers.find_checkpointed_key)
        self.operations: Final = OperationRouter(
            engine,
            view,
            peers,
            self._table,
            self._execute_operation,
            lambda: self.groups.is_routed_by_name,
        )
        self.slots: Final = ServedSlots(
            engine, view, self.delivery.table.slots, self.disk_waits, peers
        )
        self.spawn: Final = spawn
        self._tasks: list[asyncio.Task[None]] = []
        if authenticator is not None:
            self.operations.forwarding = authenticator.forwarding
        self.storage: Final = StorageServices(self)
        self.admin: Final = AdminServices(self)
        self.producers: Final = ProducerServices(self, self.admin.topics, self.storage.interests)
        self.job_batches: Final = JobBatches(
            delivery.state,
            self.operations,
            transactions=self.producers.transactions,
            standalone=self.producers.standalone_writer,
            topics=self.producers.atomic_publisher,
            interests=self.storage.interests,
            tiers=self.tiers,
            spawn=spawn,
        )
        self.dead_letters: Final = DeadLetterServices(self, self.admin.topics)
        self.consumers: Final = ConsumerServices(
            self, delivery.push, self.storage.search, self.dead_letters.redrives
        )
        self.steps: Final = StepServices(self)
        self.outcomes: Final = OutcomeServices(self, self.dead_letters.writer)
        self.monitoring: Final = MonitoringServices(
            self, delivery.push, self.storage.time_lookup, predictor
        )

    def start_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Start a background task that is cancelled when the broker stops."""
        self._tasks.append(self.spawn(name, work))

    def explainer_of(self, live: LiveSubscription) -> DeliveryExplainer:
        """Return the explainer of an owned subscription."""
        return DeliveryExplainer(
            live,
            self.engine,
            self.disk_waits,
            self.operations,
            self.dead_letters.redrives,
            self.partitions,
            self.storage.search,
        )

    async def wait_durable(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout if the outcome is unknown."""
        await self.disk_waits.synced(self.engine.mark())

    async def wait_propagated(self) -> None:
        """Wait until a metadata change is durable and has reached the other nodes."""
        await self.wait_durable()
        if self.peers is not None:
            await self.peers.propagate_metadata()

    @abstractmethod
    def _execute_operation(
        self, operation: Operation[Any], caller: Caller | None
    ) -> Awaitable[object]:
        """Run an operation whose slot this node leads."""


class StorageServices:
    """Finds stored messages by key or time, and decides which ones retention must keep."""

    def __init__(self, broker: BrokerServices) -> None:
        engine, view, delivery, waits = (
            broker.engine,
            broker.view,
            broker.delivery,
            broker.disk_waits,
        )
        self.timestamps: Final = Timestamps(
            engine, delivery, waits, broker.tiers.lookups, view.now_ns
        )
        self.time_lookup: Final = TimeLookup(
            engine, view, broker.operations, self.timestamps, waits
        )
        cloud_scan = CloudKeyScan(engine, waits, delivery, broker.tiers.key_index_coverage)
        local = LocalSearch(engine, waits, broker.tiers.lookups, broker.spawn)
        self.search: Final = MessageSearch(local, cloud_scan, view, broker.partitions)
        if broker.authenticator is not None:
            engine.jobs.record_generated_keys()
        self.interests: Final = Interests(
            engine, delivery, broker.groups, waits, broker.authenticator
        )
        self._retention: Final = AcknowledgedRetention(engine, self.interests, broker.tiers.disk)
        self.history_purge: Final = HistoryPurge(
            engine, view, waits, broker.operations, broker.spawn
        )
        self.compactions: Final = Compactions(
            view,
            broker.tiers,
            broker.peers,
            broker.operations,
            broker.spawn,
            new_cleanup=lambda: StateCleanup(
                engine,
                broker.slot_state,
                self.history_purge,
                self._retention,
                broker.dead_letters.redrives.erase,
                broker.steps.cleaner.erase,
            ),
        )
        if broker.partitions is not None:
            broker.partitions.search_local = self.search.serve

    def start(self, broker: BrokerServices) -> None:
        """Start retention and indexing."""
        engine, interests = broker.engine, self.interests
        subscriptions = broker.delivery.table.by_name
        group_expiry = GroupExpiry(
            engine, broker.groups, subscriptions, interests.waits_for_groups, broker.view.now_ns
        )
        broker.start_task("broker.group-expiry", group_expiry.run())
        broker.start_task("broker.acknowledged-retention", self._retention.run())
        broker.start_task("broker.unsettled-offsets", interests.locator.run())
        broker.start_task("broker.delay-holds", DelayHolds(engine, interests).run())
        broker.start_task(
            "broker.hold-backfill", HoldBackfill(engine, interests, broker.disk_waits).run()
        )
        broker.start_task("broker.time-index", self.timestamps.run_indexing())
        broker.start_task("broker.record-time-retention", self.timestamps.run_retention())


class AdminServices:
    """Manages topics, users, schedules and mirrors. ``users`` is None without authentication."""

    def __init__(self, broker: BrokerServices) -> None:
        engine, view, router, state = (
            broker.engine,
            broker.view,
            broker.operations,
            broker.slot_state,
        )
        peers, authenticator = broker.peers, broker.authenticator
        self.topics: Final = TopicAdmin(
            engine,
            view,
            router,
            broker.wait_propagated,
            broker.partitions,
            broker.tiers.disk,
            peers,
        )
        self._histories: Final = HistoryTopics(engine, broker.delivery, router, self.topics)
        self.mirror_history: Final = MirrorHistory(state.mirrors, broker.slots)
        self.user_coordinator: Final = UserCoordinator(
            state.users, broker.slots, peers, broker.spawn
        )
        self.schedules: Final = ScheduleAdmin(
            engine, view, router, state, authenticator, broker.wait_durable
        )
        users = owners = None
        if authenticator is not None:
            authenticator.topic_quotas.watch(self.topics.quotas.set_quota)
            cache = UserCache(authenticator, router, broker.slots)
            users = UserDirectory(authenticator, cache, router, self.schedules.require_revoked)
            owners = ScheduleOwners(state.schedules, authenticator, users.refresh, view, peers)
        self.users: Final = users
        self.schedule_publisher: Final = SchedulePublisher(
            state.schedules, view, router, owners, broker.wait_durable, broker.spawn
        )

    def start(self, broker: BrokerServices) -> None:
        """Start the schedules, the deletion of abandoned histories and the tracking of users."""
        self.schedule_publisher.start()
        broker.start_task("broker.abandoned-histories", self._histories.run())
        if self.users is not None:
            broker.start_task("auth.users", self.users.cache.run())
            broker.start_task("broker.topic-quotas", self.topics.quotas.run())


class ProducerServices:
    """Serves the publishes that create a topic, repeat a key or belong to a transaction."""

    def __init__(self, broker: BrokerServices, topics: TopicAdmin, interests: Interests) -> None:
        engine, view, router, waits = (
            broker.engine,
            broker.view,
            broker.operations,
            broker.disk_waits,
        )
        spawn, tiers = broker.spawn, broker.tiers
        self.auto_creations: Final = AutoCreations(
            engine, topics.quotas, waits, wait_propagated=broker.wait_propagated, spawn=spawn
        )
        self.settled_offsets: Final = SettledOffsets(
            engine, view, broker.delivery, router, interests
        )
        self.key_checks: Final = KeyChecks(self.settled_offsets, waits, spawn)
        self.replace_rights: Final = ReplaceRights(self.settled_offsets, waits, spawn)
        self._continuations: Final = Continuations(
            engine, broker.delivery, broker.storage.search, waits, spawn
        )
        self.transactions: Final = Transactions(
            broker.slots,
            broker.slot_state.transactions,
            broker.groups,
            router,
            broker.authenticator,
            spawn,
        )
        self.transaction_appender: Final = TransactionAppender(
            engine, view, waits, self.transactions.participant
        )
        self.standalone_writer: Final = StandaloneWriter(
            self.transactions, self.transaction_appender
        )
        self.atomic_publisher: Final = AtomicPublisher(
            engine,
            view,
            broker.peers,
            router,
            self.transactions,
            standalone=self.standalone_writer,
            spawn=spawn,
        )
        if tiers.cloud is not None:
            self.transactions.participant.keeps_offset_history = True
            tiers.cloud.track_transactions(self.transactions.count_writes)
        if tiers.backups is not None:
            tiers.backups.leader.commit_gate = self.transactions.coordinator.commit_gate

    def start(self, broker: BrokerServices) -> None:
        """Start checking keys, ending transactions and auditing the creation of topics."""
        self.key_checks.start()
        self.replace_rights.start()
        self.transactions.start(broker.tiers.blocking_transactions)
        broker.start_task("broker.job-ids", self.settled_offsets.run())
        broker.start_task("broker.partitioner-warnings", log_partitioner_mismatches(broker.engine))
        if broker.authenticator is not None or broker.view.settings.audit_file:
            creations = audit_auto_created_topics(broker.engine, broker.view.node_id)
            broker.start_task("broker.creation-audit", creations)
        if broker.authenticator is not None:
            self.auto_creations.start()
            self._continuations.start()
            revocations = RevocationMonitor(self.transactions, broker.authenticator)
            broker.start_task("broker.revocations", revocations.run())


class DeadLetterServices:
    """Writes, counts and redrives dead letters. ``protection`` is None without authentication."""

    def __init__(self, broker: BrokerServices, topics: TopicAdmin) -> None:
        engine, delivery, router, spawn = (
            broker.engine,
            broker.delivery,
            broker.operations,
            broker.spawn,
        )
        self.redrives: Final = RedriveManager(
            delivery,
            engine,
            broker.disk_waits,
            router,
            members=broker.job_batches.reports,
            queues=LetterQueues(engine, broker.view, router),
            spawn=spawn,
        )
        self.replacements: Final = RemoteReplacements(
            engine, delivery, broker.disk_waits, router, self.redrives, spawn
        )
        self.depth: Final = DeadLetterDepth(engine, router, broker.partitions, self.redrives, spawn)
        self.writer: Final = DeadLetterWriter(engine, broker.disk_waits, router, broker.view, spawn)
        self.move_tasks: Final = MoveTasks(delivery.table, broker.view.now_ns)
        self.protection: DeadLetterProtection | None = None
        if (authenticator := broker.authenticator) is not None:
            charges = partial(charged_topics, authenticator, topics.quotas.by_user)
            self.redrives.charged_topics = charges
            protection = DeadLetterProtection(engine, delivery, router, charges)
            self.protection = authenticator.policy.subscriptions = protection
            self.writer.prepare_topic = protection.store_sources

    def start(self, broker: BrokerServices) -> None:
        """Resume the redrives, and start counting dead letters."""
        self.redrives.start()
        self.replacements.start()
        broker.start_task("broker.dead-letter-depth", self.depth.run(broker.delivery))
        if self.protection is not None:
            broker.start_task("broker.dead-letter-sources", self.protection.run())


class ConsumerServices:
    """Delivers the messages of subscriptions, settles them and carries their replies."""

    def __init__(
        self,
        broker: BrokerServices,
        push: PushManager,
        search: MessageSearch,
        redrives: RedriveManager,
    ) -> None:
        engine, delivery, waits = broker.engine, broker.delivery, broker.disk_waits
        self.pulls: Final = Pulls(delivery, waits, engine.mark)
        self.acks: Final = Acks(delivery, waits, engine.mark)
        self.acks.complete_late_acks = LateAcks(delivery, search, redrives, broker.spawn).complete
        self.idempotent_pulls: Final = IdempotentPulls(delivery.queues, self.acks)
        self.push: Final = push
        self.replies: Final = ReplyStore()
        self.waiters: Final = self.replies.exchange.waiters
        self.replies.exchange.slots = delivery.table.slots
        delivery.queues.replies = self.replies.exchange
        self.reply_forwarder: Final = ReplyForwarder(self.replies, engine, broker.operations)

        def log(message: Delivery) -> None:
            # The subscription may have moved to another node and been deleted there.
            if message.subscription_id in delivery:
                log_delivery(message, logs_payload=broker.view.settings.log_payloads)

        self.logged_subscriptions = LegacySubscriptionLogger(
            engine, now_ns=broker.view.now_ns, new_id=lambda: str(uuid.uuid4()), on_delivery=log
        )

    def start(self, broker: BrokerServices) -> None:
        """Start pushing to webhooks, forwarding replies and moving busy subscriptions."""
        self.push.start()
        self.replies.attach(broker.slot_state.replies)
        broker.start_task("broker.replies", self.reply_forwarder.run())
        if broker.peers is not None and broker.view.settings.spread_leaders:
            colocation = Colocation(broker.engine, broker.view, broker.delivery, broker.peers)
            broker.start_task("broker.colocation", colocation.run())


class StepServices:
    """Stores the steps, signals and output of jobs, and removes them after the jobs have finished."""

    def __init__(self, broker: BrokerServices) -> None:
        engine, delivery = broker.engine, broker.delivery
        charged_topics = broker.dead_letters.redrives.charged_topics
        self.logs: Final = Steps(
            engine, delivery, broker.consumers.acks, broker.explainer_of, charged_topics
        )
        self.cleaner: Final[StepCleaner] = StepCleaner(
            engine, broker.view, broker.tiers, delivery, self.logs, broker.peers
        )
        broker.job_batches.runner.cancel_children = partial(
            self.logs.cancel_children_at, broker.operations
        )

    def start(self, broker: BrokerServices) -> None:
        """Start the cleaner."""
        broker.start_task("broker.steps", self.cleaner.run())


class OutcomeServices:
    """Passes the outcomes of delivery attempts to their destinations."""

    def __init__(self, broker: BrokerServices, dead_letters: DeadLetterWriter) -> None:
        engine = broker.engine
        self.writer: Final = OutcomeWriter(engine, broker.disk_waits, dead_letters, broker.spawn)
        self.history: Final = HistoryDestination(engine, broker.operations)
        self.replies: Final = ReplyDestination(
            broker.consumers.replies,
            broker.delivery,
            broker.operations,
            broker.tiers,
            broker.wait_durable,
        )
        self.writer.add(self.history)
        if (protection := broker.dead_letters.protection) is not None:
            self.history.prepare_topic = protection.store_history_sources
        self.writer.add(broker.job_batches.reports)
        self.writer.add(self.replies)


class MonitoringServices:
    """Measures and explains the node's state for status pages and metrics."""

    def __init__(
        self,
        broker: BrokerServices,
        push: PushManager,
        time_lookup: TimeLookup,
        predictor: Predictor | None,
    ) -> None:
        engine, view, router, delivery = (
            broker.engine,
            broker.view,
            broker.operations,
            broker.delivery,
        )
        self.predictor: Final = predictor
        self.limits: Final = LimitMonitor()
        self.mirrors: Final = MirrorMonitor(engine, view.now_ns)
        self.activity: Final = ActivityRecorder(engine, view, delivery.metrics)
        self.diagnoses: Final = Diagnoses(engine, view, router, delivery, push, broker.partitions)
        self.offset_lookups: Final = OffsetLookups(view.now_ns)
        self.group_monitor: Final = GroupMonitor(
            engine=engine,
            partitions=broker.partitions,
            start_offsets=StartOffsets(broker.partitions, router.run),
            times=time_lookup,
            subscription_names=delivery.table.by_name,
            now_ns=view.now_ns,
        )
        self.group_lag: Final = GroupLag(broker.groups, self.group_monitor)
        self.group_listing: Final = GroupListing(
            view, router, delivery, broker.groups, self.group_monitor
        )

    def start(self, broker: BrokerServices) -> None:
        """Start sampling."""
        broker.start_task("broker.mirrors", self.mirrors.run())
        broker.start_task("broker.activity", self.activity.run())
        broker.start_task("broker.group-lag", self.group_lag.run())
