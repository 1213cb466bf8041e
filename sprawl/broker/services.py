"""Construct the services of a node, which the handlers of operations and requests use."""

import asyncio
import uuid
from abc import ABC, abstractmethod
from functools import partial
from typing import Any, ClassVar, Final, Protocol

from sprawl.broker.activity.recorder import ActivityRecorder
from sprawl.broker.atomic_publish.appender import TransactionAppender
from sprawl.broker.atomic_publish.publisher import AtomicPublisher
from sprawl.broker.cancellation import Cancellation
from sprawl.broker.claims.service import Claims
from sprawl.broker.dead_letters.depth import DeadLetterDepth
from sprawl.broker.dead_letters.protection import DeadLetterProtection
from sprawl.broker.dead_letters.redrive_manager import RedriveManager
from sprawl.broker.dead_letters.writer import DeadLetterWriter
from sprawl.broker.diagnosis.service import Diagnoses
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.groups.lag import GroupLag
from sprawl.broker.groups.listing import GroupListing
from sprawl.broker.groups.monitor import GroupMonitor
from sprawl.broker.groups.offset_lookups import OffsetLookups
from sprawl.broker.groups.start_offsets import StartOffsets
from sprawl.broker.idempotency.key_checks import KeyChecks
from sprawl.broker.idempotency.settled_offsets import SettledOffsets
from sprawl.broker.mirrors.history import MirrorHistory
from sprawl.broker.mirrors.status import MirrorMonitor
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.operations.router import OperationRouter, Table
from sprawl.broker.peers import Peers
from sprawl.broker.promotion import Promotion
from sprawl.broker.replies import ReplyStore
from sprawl.broker.reply_forwarder import ReplyForwarder
from sprawl.broker.schedules.admin import ScheduleAdmin
from sprawl.broker.schedules.owners import ScheduleOwners
from sprawl.broker.schedules.publisher import SchedulePublisher
from sprawl.broker.search.cloud_scan import CloudKeyScan
from sprawl.broker.search.key_search import MessageSearch
from sprawl.broker.storage.compaction import Compactions
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.idempotent_pull import IdempotentPulls
from sprawl.broker.subscriptions.legacy import Delivery, LegacySubscriptionLogger, log_delivery
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.tiers import NO_TIERS, Tiers
from sprawl.broker.timestamps.lookup import TimeLookup
from sprawl.broker.timestamps.service import Timestamps
from sprawl.broker.topics.admin import TopicAdmin
from sprawl.broker.topics.auto_creations import AutoCreations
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
    """The services of one node. Disabled services are None.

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
            engine,
            view,
            peers,
            self._table,
            self._execute_operation,
            lambda: self.groups.is_routed_by_name,
        )
        self.operations: Final = router
        self._reply_forwarder: Final = ReplyForwarder(self.replies, engine, router)
        slots = ServedSlots(engine, view, self.delivery.table.slots, self.disk_waits, peers)
        self.follower_commits: Final = slots.follower_commits
        self.mirror_history: Final = MirrorHistory(self.slot_state.mirrors, slots)
        self.user_coordinator: Final = UserCoordinator(self.slot_state.users, slots, peers, spawn)
        self.schedules: Final = ScheduleAdmin(
            engine, view, router, self.slot_state, authenticator, self.wait_durable
        )
        self.users: Final = (
            None
            if authenticator is None
            else UserDirectory(
                authenticator,
                UserCache(authenticator, router, slots),
                router,
                self.schedules.require_revoked,
            )
        )
        self.topics: Final = TopicAdmin(
            engine, view, router, self.wait_propagated, partitions, tiers.disk, peers
        )
        self.auto_creations: Final = AutoCreations(
            engine,
            self.topics.quotas,
            self.disk_waits,
            wait_propagated=self.wait_propagated,
            spawn=spawn,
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
        self.claims: Final = Claims(
            engine, self.delivery, self.groups, self.disk_waits, authenticator
        )
        self.settled_offsets: Final = SettledOffsets(
            engine, view, self.delivery, router, self.claims
        )
        self.key_checks: Final = KeyChecks(self.settled_offsets, self.disk_waits, spawn)
        self.promotion: Final = Promotion(engine, self.disk_waits, self.delivery, router)
        owners = (
            None
            if self.users is None
            else ScheduleOwners(
                self.slot_state.schedules, self.users.authenticator, self.users.refresh, view, peers
            )
        )
        self.schedule_publisher: Final = SchedulePublisher(
            self.slot_state.schedules, view, router, owners, self.wait_durable, spawn
        )
        self.activity: Final = ActivityRecorder(engine, view, self.delivery.metrics)
        self.transactions: Final = Transactions(
            slots,
            self.slot_state.transactions,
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
        self.transaction_appender: Final = TransactionAppender(
            engine, view, self.disk_waits, self.transactions.participant
        )
        self.diagnoses: Final = Diagnoses(
            engine, view, router, self.delivery, self.push, partitions
        )
        self.time_lookup: Final = TimeLookup(engine, view, router, self.timestamps, self.disk_waits)
        self.offset_lookups: Final = OffsetLookups(view.now_ns)
        self.group_monitor: Final = GroupMonitor(
            engine=engine,
            partitions=partitions,
            start_offsets=StartOffsets(partitions, router.run),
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
        self._revocations: Final = (
            None if authenticator is None else RevocationMonitor(self.transactions, authenticator)
        )
        self._blocking_transactions: Final = tiers.blocking_transactions
        self._spawn: Final = spawn
        self._tasks: list[asyncio.Task[None]] = []
        self.dead_letter_protection: DeadLetterProtection | None = None
        if authenticator is not None:
            authenticator.topic_quotas.watch(self.topics.quotas.set_quota)
            charges = partial(charged_topics, authenticator, self.topics.quotas.by_user)
            self.redrives.charged_topics = charges
            protection = DeadLetterProtection(engine, self.delivery, router, charges)
            self.dead_letter_protection = authenticator.policy.subscriptions = protection
            self.dead_letter_writer.prepare_topic = protection.store_sources
            router.forwarding = authenticator.forwarding
        if partitions is not None:
            partitions.search_local = self.search.serve

    async def wait_durable(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout if the outcome is unknown."""
        await self.disk_waits.synced(self.engine.mark())

    async def wait_propagated(self) -> None:
        """Wait until a metadata change is durable and has reached the other nodes."""
        await self.wait_durable()
        if self.peers is not None:
            await self.peers.propagate_metadata()

    @abstractmethod
    async def _execute_operation(self, operation: Operation[Any], caller: Caller | None) -> object:
        """Run an operation whose slot this node leads."""

    def _log_legacy_delivery(self, delivery: Delivery) -> None:
        # The subscription may have moved to another node and been deleted there.
        if delivery.subscription_id in self.delivery:
            log_delivery(delivery, logs_payload=self.view.log_payloads)
