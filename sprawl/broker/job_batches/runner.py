"""Write the changes of job batches, and then publish their final jobs and cancel their members.

A job batch has a task only during an attempt at such work, and few attempts run at once. Work that
fails is retried until it succeeds, and its error is part of the job batch's status.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any, Final
from weakref import WeakValueDictionary

from sprawl import background
from sprawl._native import JobBatchTable, slot_of
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.atomic_publish.writer import gather_results
from sprawl.broker.job_batches.publisher import JobPublisher, topic_layout
from sprawl.broker.job_batches.retries import SharedRetries
from sprawl.broker.messages.lookup import format_message_id
from sprawl.broker.operations.requests.job_batches import (
    CancelMembers,
    CancelRedrivenMembers,
    MemberPartition,
    Ranges,
)
from sprawl.broker.operations.requests.topics import DescribeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.service import Transactions
from sprawl.common.features import Feature
from sprawl.common.native_types import JobBatchSource
from sprawl.delivery.job_batches import JobBatchStore
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.errors import NotFound, SprawlError, Unavailable

_NESTED_SEPARATOR: Final = "~"
_WORKERS_MAX: Final = 256

_log: Final = logging.getLogger("sprawl.delivery")


def root_of(batch_id: str) -> str:
    """Return the id of the submission that has a job batch."""
    return batch_id.partition(_NESTED_SEPARATOR)[0]


class JobBatchRunner:
    """Acts on the changes of the job batches that this node serves."""

    def __init__(
        self,
        store: JobBatchStore,
        transactions: Transactions,
        standalone: StandaloneWriter,
        router: OperationRouter,
        spawn: Spawn,
    ) -> None:
        self._store: Final = store
        self._table: Final = store.table
        self._slots: Final = transactions.slots
        self._router: Final = router
        self._spawn: Final = spawn
        self.publisher: Final = JobPublisher(
            store, transactions, standalone, router, self.apply_changes
        )
        self.changed: Final = asyncio.Event()
        """Set by each change of the table."""
        self.cancel_children: Callable[[int, Iterable[str]], Awaitable[None]] | None = None
        """Cancels the job batches that some jobs of the subscription with an id have started."""
        self._locks: Final = WeakValueDictionary[str, asyncio.Lock]()
        self._state_changes: Final = WeakValueDictionary[str, asyncio.Event]()
        self._slots_by_task: Final[dict[asyncio.Task[None], int]] = {}
        self._workers: Final[dict[str, asyncio.Task[None]]] = {}
        # The job batches that wait for a worker, and those whose worker must make another attempt.
        self._queued: Final = OrderedDict[str, None]()
        self._requested: Final[set[str]] = set()
        self._retries: Final = SharedRetries(self._request_work)
        self._is_running = False

    def start(self) -> None:
        """Continue the work of the loaded job batches, and of those that are loaded later."""
        self._is_running = True
        self._store.on_load = self.apply_changes
        self._store.on_unload = self._cancel_tasks
        self.apply_changes()

    def stop(self) -> None:
        """Cancel all work. The next leader of each slot continues it."""
        self._is_running = False
        self._queued.clear()
        self._retries.clear()
        self._cancel_tasks(set(self._slots_by_task.values()))

    def apply_changes(self, *required_slots: int) -> None:
        """Append the table's changes and start their work. Raises if a required slot rejects them."""
        if not self._is_running:
            if required_slots:
                raise Unavailable("the node is shutting down", code="draining", retry_after_s=1)
            return
        errors = self._store.write()
        self.changed.set()
        for batch_id, has_work, became_held in self._table.take_events():
            if (event := self._state_changes.pop(batch_id, None)) is not None:
                event.set()
            if became_held:
                _log.warning(
                    "job batch %s is held by a failed member; see sprawlctl batch show", batch_id
                )
            if has_work:
                self._request_work(batch_id)
        for slot in errors.keys() & required_slots:
            raise errors[slot]

    async def wait_durable(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout if the outcome is unknown."""
        await self._slots.disk_waits.synced(self._slots.engine.mark())

    async def wait_for_state_change(self, batch_id: str, timeout_s: float) -> None:
        """Wait until a job batch of the same submission changes its state."""
        event = self._state_changes.setdefault(root_of(batch_id), asyncio.Event())
        await background.wait_for_event(event, timeout_s)

    def wake_waiters(self) -> None:
        """End all calls to ``wait_for_state_change``."""
        for event in list(self._state_changes.values()):
            event.set()
        self._state_changes.clear()

    async def wait_for_work(self, batch_id: str, timeout_s: float) -> None:
        """Start the pending work of a job batch's submission at once, and wait for that attempt."""
        if (root_id := root_of(batch_id)) in self._queued:
            self._start_worker(root_id)
        if (worker := self._workers.get(root_id)) is not None:
            await asyncio.wait([worker], timeout=timeout_s)

    async def run_exclusively[T](self, batch_id: str, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work`` while the submission has no other transaction.

        It continues if the caller is cancelled, because an open transaction blocks readers. Raises
        Timeout if the slot is unloaded first.
        """
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            try:
                async with self._lock(batch_id):
                    value = await work()
            except Exception as error:  # noqa: BLE001 - it fails the request, not the node
                if not result.done():
                    result.set_exception(error)
            else:
                if not result.done():
                    result.set_result(value)

        def fail_if_cancelled(_: object) -> None:
            if not result.done():
                result.set_exception(leader_lost())

        self._start_task(batch_id, run()).add_done_callback(fail_if_cancelled)
        return await result

    def _lock(self, batch_id: str) -> asyncio.Lock:
        return self._locks.setdefault(root_of(batch_id), asyncio.Lock())

    def _start_task(self, batch_id: str, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._spawn("broker.job-batch", work)
        self._slots_by_task[task] = JobBatchTable.slot_of(batch_id)
        task.add_done_callback(self._slots_by_task.pop)
        return task

    def _cancel_tasks(self, slots: Collection[int]) -> None:
        for task, slot in self._slots_by_task.items():
            if slot in slots:
                task.cancel()
        for batch_id in [one for one, task in self._workers.items() if task.cancelling()]:
            del self._workers[batch_id]
            self._requested.discard(batch_id)
        self._start_queued()
        self.wake_waiters()

    def _request_work(self, batch_id: str) -> None:
        if batch_id in self._workers:
            self._requested.add(batch_id)
        else:
            self._queued[batch_id] = None
            self._start_queued()

    def _start_queued(self) -> None:
        while self._queued and len(self._workers) < _WORKERS_MAX:
            self._start_worker(next(iter(self._queued)))

    def _start_worker(self, batch_id: str) -> None:
        del self._queued[batch_id]
        self._requested.add(batch_id)
        self._workers[batch_id] = self._start_task(batch_id, self._work(batch_id))

    async def _work(self, batch_id: str) -> None:
        while batch_id in self._requested:
            self._requested.discard(batch_id)
            await self._attempt(batch_id)
        del self._workers[batch_id]
        self._start_queued()

    async def _attempt(self, batch_id: str) -> None:
        """Cancel members and publish final jobs. Each step adds the topics that it has work for."""
        topics: set[str] = set()
        try:
            with background.DeferredErrors() as errors:
                with errors.defer():
                    await self._cancel_members(batch_id, topics)
                with errors.defer():
                    await self._cancel_redriven_copies(batch_id, topics)
                with errors.defer():
                    await self._publish_final_jobs(batch_id, topics)
        except SprawlError as error:
            self._table.set_error(batch_id, error.detail)
            is_new = self._retries.record_failure(batch_id, (error.code, frozenset(topics)))
            if is_new and not error.retryable:
                _log.warning("job batch %s cannot continue: %s", batch_id, error.detail)
            return
        self._table.set_error(batch_id, None)
        if topics:
            self._retries.record_success(batch_id)
        else:
            self._retries.forget(batch_id)

    async def _publish_final_jobs(self, batch_id: str, topics: set[str]) -> None:
        slot, now_ns = JobBatchTable.slot_of(batch_id), self._slots.view.now_ns
        async with self._lock(batch_id):
            if (due := self._table.final_jobs(batch_id)) is None:
                return
            topics.update(due.topics)

            def record(transactional_id: str, offsets: list[int]) -> None:
                if not self._table.begin_final_jobs(due, transactional_id, offsets, now_ns()):
                    raise Unavailable("the job batch has changed", retry_after_s=1)
                self.apply_changes(slot)

            layouts = {
                name: topic_layout(await self._router.run(DescribeTopic(name)))
                for name in due.topics
            }
            await self.publisher.publish(
                slot, due.run, due.assign(layouts), record, author=due.author
            )

    async def _cancel_members(self, batch_id: str, topics: set[str]) -> None:
        if not (wanted := self._table.cancellations(batch_id)):
            return
        topics.update(topic for _, topic, _ in wanted)
        # Otherwise a failover could publish the final job of a job batch that was being cancelled.
        self.apply_changes(JobBatchTable.slot_of(batch_id))
        await self.wait_durable()
        results = await gather_results(self._cancel_in_partition, wanted)
        for error in filter(None, results):
            raise error

    async def _cancel_in_partition(self, wanted: tuple[JobBatchSource, str, Ranges]) -> None:
        source, topic, offsets = wanted
        subscription_id, (topic_id, number) = source
        partition = MemberPartition(topic_id, number, slot_of(topic, number))
        cancelled = await self._router.run(CancelMembers(subscription_id, partition, offsets))
        if self.cancel_children is not None:
            members = ((topic_id, number, one) for each in offsets for one in range(*each))
            await self.cancel_children(subscription_id, map(format_message_id, members))
        self._table.set_states(source, cancelled, "cancelled", self._slots.view.now_ns())
        self.apply_changes()

    async def _cancel_redriven_copies(self, batch_id: str, topics: set[str]) -> None:
        wanted = self._table.take_copies_to_cancel(batch_id)
        if not (wanted and self._slots.view.cluster.supports(Feature.LINKED_REDRIVES)):
            return
        topics.update(name for name, _ in wanted)
        requests = (CancelRedrivenMembers(name, number, batch_id) for name, number in wanted)
        for error in await gather_results(self._router.run, requests):
            # A deleted subscription has no copies.
            if error is not None and not isinstance(error, NotFound):
                self._table.retry_copies(batch_id)
                raise error
