"""Route a producer's sealed batches to partition senders.

When a topic's partition count changes, a key may map to another partition. New batches then wait
until the earlier ones have completed, so the messages of a key are still appended in order.

If a topic is recreated with fewer partitions, the messages for the missing ones are rerouted.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from sprawl.client import bounds
from sprawl.client.batch import Batch, Part, Record
from sprawl.client.caller import Caller
from sprawl.client.partition_sender import PartitionSender
from sprawl.client.partitions import Partitions
from sprawl.client.reserved_headers import IDEMPOTENCY_KEY
from sprawl.client.routing import partition_of
from sprawl.errors import Closed, SprawlError

# Senders that may hold a connection at once.
_ACTIVE_SENDERS_MAX: Final = 64
# Topics tracked before the idle ones are evicted.
_TOPICS_MAX: Final = 8_192


@dataclass(slots=True)
class _Topic:
    name: str
    partitions_count: int = 0
    partitioner: str = "xxh3"
    # The partition that received the last batch's messages without a key.
    sticky: int = 0
    # Batches that wait for the partition count.
    waiting: deque[Batch] = field(default_factory=deque)
    senders: dict[int, PartitionSender] = field(default_factory=dict)
    # The task of each sender that has work, by partition.
    sending: dict[int, asyncio.Task[None]] = field(default_factory=dict)


class Dispatcher:
    """The senders of one producer on one event loop, and the tasks that run them."""

    def __init__(
        self, caller: Caller, partitions: Partitions, *, durability: str | None, codec: int
    ) -> None:
        self._partitions = partitions
        self._retry = replace(
            caller.retry, tries_max=1_000_000, timeout_s=bounds.PRODUCER_TIMEOUT_S
        )
        self._new_sender = partial(
            PartitionSender,
            caller,
            durability=durability,
            codec=codec,
            turns=asyncio.Semaphore(_ACTIVE_SENDERS_MAX),
        )
        self._topics: dict[str, _Topic] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._was_cancelled = False
        self._resume_lock = asyncio.Lock()
        self.loop: Final = asyncio.get_running_loop()

    def submit(self, batch: Batch) -> None:
        """Queue ``batch`` behind the earlier batches of its topic."""
        topic = self._topics.get(batch.topic)
        if topic is None:
            if len(self._topics) >= _TOPICS_MAX:
                self._topics = {n: t for n, t in self._topics.items() if t.waiting or t.sending}
            topic = self._topics[batch.topic] = _Topic(batch.topic)
        if topic.waiting:
            topic.waiting.append(batch)
        elif (
            self._partitions.known(topic.name) == topic.partitions_count
            and self._partitions.partitioner(topic.name) == topic.partitioner
        ):
            self._route_batch(topic, topic.partitions_count, batch.divide(None)[0])
        else:
            topic.waiting.append(batch)
            self._spawn(self._resolve_partition_count(topic))

    async def resume(self) -> None:
        """Restart tasks that were cancelled from outside, as ``asyncio.run`` does on exit."""
        async with self._resume_lock:
            if not self._was_cancelled and not any(task.cancelling() for task in self._tasks):
                return
            await self._cancel_tasks()
            self._was_cancelled = False
            for topic in self._topics.values():
                topic.sending = {n: self._spawn(self._send(topic, n)) for n in topic.sending}
                if topic.waiting:
                    self._spawn(self._resolve_partition_count(topic))

    async def abort(self, error: SprawlError) -> None:
        """Stop sending and fail every submitted batch with ``error``."""
        await self._cancel_tasks()
        topics, self._topics = self._topics, {}
        for topic in topics.values():
            for sender in topic.senders.values():
                sender.fail(error)
            for batch in topic.waiting:
                batch.fail(error)

    async def _cancel_tasks(self) -> None:
        while tasks := self._tasks - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _resolve_partition_count(self, topic: _Topic) -> None:
        """Fetch the partition count, then route the batches that wait for it."""
        try:
            count = await self._partitions.count(topic.name, self._retry)
        except SprawlError as error:
            while topic.waiting:
                topic.waiting.popleft().fail(error)
            return
        layout = count, self._partitions.partitioner(topic.name)
        while layout != (topic.partitions_count, topic.partitioner) and topic.sending:
            await asyncio.wait(topic.sending.values())
        topic.partitions_count, topic.partitioner = layout
        while topic.waiting:
            self._route_batch(topic, count, topic.waiting.popleft().divide(None)[0])

    def _route_batch(self, topic: _Topic, count: int, unrouted: Part) -> None:
        def choose_partition(record: Record) -> int:
            key, _, headers, _ = record
            if key is not None:
                return partition_of(key, count, topic.partitioner)
            # Deduplication is per partition, so hash an idempotency key as a node does.
            for name, value in headers or ():
                if name == IDEMPOTENCY_KEY:
                    return partition_of(value, count)
            return topic.sticky

        parts = [unrouted]
        if count > 1 or unrouted.partition:
            topic.sticky = (topic.sticky + 1) % count
            parts = unrouted.split_by_record(choose_partition)
        for part in parts:
            number = part.partition
            if number not in topic.senders:
                find_route = partial(self._find_route, topic, number)
                topic.senders[number] = self._new_sender(topic.name, number, find_route=find_route)
            topic.senders[number].push(part)
            if number not in topic.sending:
                topic.sending[number] = self._spawn(self._send(topic, number))

    async def _find_route(self, topic: _Topic, partition: int) -> Callable[[Part], None] | None:
        """Return a function that repartitions queued records, or None if ``partition`` exists.

        A partition disappears when its topic is recreated with fewer partitions.
        """
        self._partitions.invalidate(topic.name)
        count = await self._partitions.count(topic.name, self._retry)
        if partition < count:
            return None
        topic.partitioner = self._partitions.partitioner(topic.name)
        return partial(self._route_batch, topic, count)

    async def _send(self, topic: _Topic, partition: int) -> None:
        await topic.senders[partition].run()
        del topic.sending[partition]

    def _spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self.loop.create_task(work, name="sprawl producer")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            self._was_cancelled = True
        elif (error := task.exception()) is not None:
            self.loop.call_exception_handler(
                {"message": "producer task failed", "exception": error}
            )
            self._spawn(self.abort(Closed(f"producer task failed: {error!r}")))
