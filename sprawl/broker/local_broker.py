"""Start and stop the services of this node."""

from collections.abc import Awaitable
from typing import Any

from sprawl._hot.listener import Listener
from sprawl.broker.operation_table.execution import execute_audited
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operation_table.shards import ShardHandlers
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.services import BrokerServices


class LocalBroker(BrokerServices):
    """The services that a node's HTTP and Kafka handlers share, with the operation table."""

    _table = OPERATIONS

    def start(self, notifications: Listener) -> None:
        """Start delivering, and run the background tasks."""
        self.consumers.logged_subscriptions.attach(notifications)
        self.disk_waits.attach(notifications)
        self.delivery.table.attach(notifications)
        self.delivery.broker = ShardHandlers(self)
        self.delivery.scheduler.outcomes = self.outcomes.writer
        self.dead_letters.start(self)
        self.consumers.start(self)
        self.steps.start(self)
        self.producers.start(self)
        self.job_batches.runner.start()
        self.start_task("broker.job-batches", self.job_batches.maintain())
        self.admin.start(self)
        self.storage.start(self)
        self.monitoring.start(self)

    def drain(self) -> None:
        """Stop leases, redrives and schedules, as the first step of a shutdown."""
        self.delivery.table.drain()
        self.dead_letters.redrives.stop()
        self.admin.schedule_publisher.stop()
        self.job_batches.runner.wake_waiters()

    async def wait_drained(self) -> None:
        """Forward held replies, and wait until pushes have ended and their acks are durable."""
        await self.consumers.reply_forwarder.forward()
        await self.consumers.push.drain()
        await self.disk_waits.synced(self.engine.mark(), is_patient=True)

    def stop(self) -> None:
        """Cancel the background tasks and save the open leases."""
        self.job_batches.runner.stop()
        self.producers.transactions.stop()
        self.storage.compactions.stop()
        self.storage.history_purge.stop()
        self.outcomes.writer.stop()
        for task in self._tasks:
            task.cancel()
        self.delivery.loader.write_all(tuple(self.delivery.table.loaded_subscriptions))

    def _execute_operation(
        self, operation: Operation[Any], caller: Caller | None
    ) -> Awaitable[object]:
        return execute_audited(Execution(self, caller), operation)
