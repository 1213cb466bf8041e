"""Start and stop the services of this node, and serve the requests of other nodes."""

from collections.abc import Sequence
from typing import Any, Protocol

from sprawl.broker.claims.acknowledged import AcknowledgedRetention
from sprawl.broker.claims.backfill import HoldBackfill
from sprawl.broker.claims.delays import DelayHolds
from sprawl.broker.disk_waits import DiskCallbacks
from sprawl.broker.explain.listing import list_local_messages
from sprawl.broker.explain.message_state import inspect_message
from sprawl.broker.groups.expiry import GroupExpiry
from sprawl.broker.late_acks import LateAcks
from sprawl.broker.operation_table.execution import execute_audited
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.admin import locate_delays
from sprawl.broker.subscriptions.cursor_check import rewind_cursor
from sprawl.broker.topics.creation_audit import audit_auto_created_topics
from sprawl.broker.topics.partitioner_warnings import log_partitioner_mismatches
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
from sprawl.delivery.subscriptions.watcher import Watcher


class Notifications(DiskCallbacks, Watcher, Protocol):
    """The listener's notifications of commits, disk reads and new messages."""


class LocalBroker(BrokerServices):
    """The services that a node's HTTP and Kafka handlers share, with the operation table."""

    _table = OPERATIONS

    def start(self, notifications: Notifications) -> None:
        """Start delivering, and run the background tasks."""
        self.logged_subscriptions.attach(notifications)
        self.disk_waits.attach(notifications)
        self.delivery.table.attach(notifications)
        self.delivery.broker = self
        self.delivery.scheduler.dead_letters = self.dead_letter_writer
        self.key_checks.start()
        self.push.start()
        late_acks = LateAcks(self.delivery, self.search, self.redrives, self._spawn)
        self.acks.complete_late_acks = late_acks.complete
        self.redrives.start()
        self.schedule_publisher.start()
        self.replies.attach(self.slot_state.replies)
        self.transactions.start(self._blocking_transactions)
        retention = AcknowledgedRetention(self.engine, self.claims)
        group_expiry = GroupExpiry(
            self.engine,
            self.groups,
            self.delivery.table.by_name,
            self.claims.waits_for_groups,
            self.view.now_ns,
        )
        backfill = HoldBackfill(self.engine, self.claims, self.disk_waits)
        self._tasks = [
            self._spawn("broker.mirrors", self.mirrors.run()),
            self._spawn("broker.activity", self.activity.run()),
            self._spawn("broker.group-lag", self.group_lag.run()),
            self._spawn("broker.group-expiry", group_expiry.run()),
            self._spawn("broker.dead-letter-depth", self.dead_letter_depth.run(self.delivery)),
            self._spawn("broker.acknowledged-retention", retention.run()),
            self._spawn("broker.unsettled-offsets", self.claims.locator.run()),
            self._spawn("broker.delay-holds", DelayHolds(self.engine, self.claims).run()),
            self._spawn("broker.hold-backfill", backfill.run()),
            self._spawn("broker.job-ids", self.settled_offsets.run()),
            self._spawn("broker.partitioner-warnings", log_partitioner_mismatches(self.engine)),
            self._spawn("broker.replies", self._reply_forwarder.run()),
            self._spawn("broker.time-index", self.timestamps.run_indexing()),
            self._spawn("broker.record-time-retention", self.timestamps.run_retention()),
        ]
        if self.users is not None:
            self._tasks.append(self._spawn("auth.users", self.users.cache.run()))
        if (protection := self.dead_letter_protection) is not None:
            self._tasks.append(self._spawn("broker.dead-letter-sources", protection.run()))
        if self.authenticator is not None or self.view.settings.audit_file:
            creations = audit_auto_created_topics(self.engine, self.view.node_id)
            self._tasks.append(self._spawn("broker.creation-audit", creations))
        if self._revocations is not None:
            self.auto_creations.start()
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

    # Requests from the owner of a subscription that has a shard here

    async def flush_dead_letters(self, live: LiveSubscription) -> list[RejectedLetter]:
        """Publish the subscription's pending dead letters on this node to its dead-letter topic.

        Returns the rejected ones. Raises Unavailable or Timeout.
        """
        return await self.dead_letter_writer.flush(live)

    async def locate_delays(self, live: LiveSubscription) -> None:
        """Find the restored delayed messages of the local partitions, before a seek skips them."""
        await locate_delays(self.disk_waits, live)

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

    async def _execute_operation(self, operation: Operation[Any], caller: Caller | None) -> object:
        return await execute_audited(Execution(self, caller), operation)
