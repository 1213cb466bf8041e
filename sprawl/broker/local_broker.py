"""Start and stop the services of this node, and serve the requests of other nodes."""

from collections.abc import Sequence
from typing import Any, Final, Protocol

from sprawl.broker.disk_waits import DiskCallbacks
from sprawl.broker.explain.listing import list_local_messages
from sprawl.broker.explain.message_state import inspect_message
from sprawl.broker.operation_table.execution import execute_audited
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.admin import locate_delays
from sprawl.broker.subscriptions.cursor_check import rewind_cursor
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
        self.consumers.logged_subscriptions.attach(notifications)
        self.disk_waits.attach(notifications)
        self.delivery.table.attach(notifications)
        self.delivery.broker = ShardHandlers(self)
        self.dead_letters.start(self)
        self.consumers.start(self)
        self.producers.start(self)
        self.admin.start(self)
        self.storage.start(self)
        self.monitoring.start(self)

    def drain(self) -> None:
        """Stop leases, redrives and schedules, as the first step of a shutdown."""
        self.delivery.table.drain()
        self.dead_letters.redrives.stop()
        self.admin.schedule_publisher.stop()

    async def wait_drained(self) -> None:
        """Forward held replies, and wait until pushes have ended and their acks are durable."""
        await self.consumers.reply_forwarder.forward()
        await self.consumers.push.drain()
        await self.disk_waits.synced(self.engine.mark(), is_patient=True)

    def stop(self) -> None:
        """Cancel the background tasks and save the open leases."""
        self.producers.transactions.stop()
        self.storage.compactions.stop()
        self.dead_letters.writer.stop()
        for task in self._tasks:
            task.cancel()
        self.delivery.writer.write_all(tuple(self.delivery.table.loaded_subscriptions))

    async def _execute_operation(self, operation: Operation[Any], caller: Caller | None) -> object:
        return await execute_audited(Execution(self, caller), operation)


class ShardHandlers:
    """Serves the requests of the owner of a subscription that has a shard on this node."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker: Final = broker
        self.follower_commits: Final = broker.slots.follower_commits
        self.claims: Final = broker.storage.claims
        self.idempotent_pulls: Final = broker.consumers.idempotent_pulls
        self.wait_durable: Final = broker.wait_durable

    async def flush_dead_letters(self, live: LiveSubscription) -> list[RejectedLetter]:
        """Publish the subscription's pending dead letters on this node to its dead-letter topic.

        Returns the rejected ones. Raises Unavailable or Timeout.
        """
        return await self._broker.dead_letters.writer.flush(live)

    async def locate_delays(self, live: LiveSubscription) -> None:
        """Find the restored delayed messages of the local partitions, before a seek skips them."""
        await locate_delays(self._broker.disk_waits, live)

    async def inspect_message(self, live: LiveSubscription, request: Inspect) -> MessageState:
        """Return the delivery state of a message in a local partition. Raises Unavailable."""
        return await inspect_message(self._broker.engine, self._broker.disk_waits, live, request)

    async def cancel_message(self, live: LiveSubscription, request: Cancel) -> MessageState:
        """Durably cancel a message in a local partition. Raises Unavailable or Timeout."""
        return await self._broker.consumers.cancellation.cancel_as_leader(live, request)

    async def promote_message(self, live: LiveSubscription, request: Promote) -> MessageState:
        """Durably promote a message in a local partition. Raises Unavailable or Timeout."""
        return await self._broker.consumers.promotion.promote_as_leader(live, request)

    async def promote_retries(
        self, live: LiveSubscription, request: PromoteRetries
    ) -> PromotedRetries:
        """Durably promote the retries in the local partitions. Raises Unavailable or Timeout."""
        return await self._broker.consumers.promotion.promote_local_retries(live, request)

    async def list_messages(self, live: LiveSubscription, request: ListMessages) -> MessagePage:
        """List the unsettled messages of the local partitions. Raises Unavailable."""
        return await list_local_messages(self._broker.disk_waits, live, request)

    async def rewind_cursor(self, entries: Sequence[CursorEntry]) -> list[CursorEntry]:
        """Return the diverged entries of local partitions, rewound. Raises Unavailable."""
        return await rewind_cursor(
            self._broker.engine, self._broker.disk_waits, entries, self._broker.view.now_ns()
        )
