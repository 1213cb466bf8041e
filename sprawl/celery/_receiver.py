"""Pull and settle the messages of one channel, within its prefetch limit.

Pulls and lease extensions run on the client's event loop, so they continue while the application's
thread is busy. Coroutines and private methods run there too. The two threads share ``_buffered``
and ``_unacked``, and whichever removes a delivery from them owns it.

A reply queue is pulled only while the application waits for a message. The rpc backend names it
after the thread id and abandons its consumer, which would take the results of a later thread.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from kombu.exceptions import ConnectionError as KombuConnectionError

from sprawl.celery._forwarding import Forwarder
from sprawl.celery._inbox import Inbox
from sprawl.celery._session import Session
from sprawl.celery._source import Source
from sprawl.celery._subscriptions import ACK, RELEASE, REQUEUE, Settle, SharedSubscription
from sprawl.client import LeasedMessage, bounds
from sprawl.client.ack_batcher import Effect
from sprawl.errors import NotFound, SprawlError

# Pulls are short, so that closing can wait for them. The messages of a cancelled pull would be
# unavailable until their leases expire.
_PULL_WAIT_S: Final = 1.0
_CLOSE_WAIT_S: Final = 3.0
_RESERVATION_S: Final = 1.0
_POLL_S: Final = 1.0
# Messages that were pulled but not yet passed to the application.
_BUFFERED_MAX: Final = 256


class Delivery(NamedTuple):
    """A leased message and its delivery tag."""

    tag: int
    message: LeasedMessage
    source: Source
    subscription: SharedSubscription


@dataclass(slots=True)
class Consumer:
    """A consumer of a queue.

    Attributes:
        deliver: Returns whether the application received the message.
        discover: For a durable queue, updates and returns the sources of its priority steps.
    """

    queue: str
    no_ack: bool
    deliver: Callable[[Delivery], bool]
    discover: Callable[[], Awaitable[list[Source]]] | None
    forwarder: Forwarder
    is_cancelled: bool = False
    number: int = field(default_factory=itertools.count().__next__)


@dataclass(slots=True, eq=False)
class _Puller:
    """A consumer's state for one source. It waits while one of a lower ``rank`` has a backlog."""

    consumer: Consumer
    source: Source
    rank: tuple[int, int]
    has_backlog: bool = False
    has_released: bool = False
    reserved_count: int = 0
    task: asyncio.Task[None] | None = None

    @property
    def is_stopped(self) -> bool:
        return self.consumer.is_cancelled or self.source.is_deleted


class Receiver:
    """The consuming side of a channel."""

    def __init__(self, session: Session, inbox: Inbox) -> None:
        self.consumers: Final[dict[str, Consumer]] = {}
        self._session = session
        self._inbox = inbox
        self._prefetch_count = 0
        self._tags = itertools.count(1)
        self._buffered: dict[int, Consumer] = {}
        self._unacked: dict[int, Delivery] = {}
        # Messages that were requeued on closing. Celery may still acknowledge them.
        self._requeued: dict[int, Delivery] = {}
        # The tags of tasks that a worker's pool has started, and that have yet to return or raise.
        self._unfinished: set[int] = set()
        self._capacity_changed = asyncio.Event()
        self._pullers: list[_Puller] = []
        self._last_rank = (0, 0)
        self._pull_tasks: set[asyncio.Task[None]] = set()
        self._discovery_task: asyncio.Task[None] | None = None
        self._settling: set[asyncio.Future[Effect]] = set()
        self._outage: SprawlError | None = None

    def set_prefetch(self, count: int) -> None:
        """Limit the unacknowledged messages of all consumers together. 0 is unlimited."""
        self._prefetch_count = count
        self._session.loop.soon(self._capacity_changed.set)

    def delivered_tags(self) -> list[int]:
        """Return the tags of the messages that the application has yet to acknowledge."""
        return [tag for tag in list(self._unacked) if tag not in self._buffered]

    def settle(self, tag: int, action: Settle) -> None:
        """Queue an ack or nack, unless the message is settled."""
        self._unfinished.discard(tag)
        if delivery := self._unacked.pop(tag, None) or self._requeued.pop(tag, None):
            self._session.loop.soon(partial(self._send, delivery, action))

    def requeue(self, tag: int) -> None:
        """Return a message to its queue, unless it is settled."""
        if delivery := self._unacked.get(tag) or self._requeued.get(tag):
            self.settle(tag, self._requeue_action(delivery))

    def finish_attempt(self, tag: int) -> None:
        """Record that a task has ended without a crash or a timeout."""
        self._unfinished.discard(tag)

    def start_attempt(self, tag: int, *, in_pool: bool) -> bool:
        """Mark a message as started, or release it and return False if it may not start.

        A start ``in_pool`` counts as a crash until ``finish_attempt``.
        """
        if (delivery := self._unacked.get(tag)) is None:
            return tag not in self._requeued
        lease = delivery.message.lease
        if lease.needs_confirmation:
            may_start = self._session.loop.call(delivery.subscription.confirm(delivery.message))
        else:
            may_start = lease.is_started = not lease.is_lost
        if not may_start:
            self.settle(tag, RELEASE)
        elif in_pool:
            self._unfinished.add(tag)
        return may_start

    def discard(self, tag: int, reason: str) -> None:
        """Dead-letter a message, or drop it if its queue is temporary."""
        if delivery := self._unacked.get(tag):
            term = partial(LeasedMessage.term, reason=reason)
            self.settle(tag, ACK if delivery.source.is_temporary else term)

    def dispatch(self, delivery: Delivery) -> bool:
        """Pass a buffered message to its consumer, in the application's thread."""
        if (consumer := self._buffered.pop(delivery.tag, None)) is None:
            return False
        if not self._buffered and not 0 < self._prefetch_count <= _BUFFERED_MAX:
            self._session.loop.soon(self._capacity_changed.set)
        if consumer.is_cancelled or delivery.message.lease.is_lost:
            self.settle(delivery.tag, RELEASE)
            return False
        return consumer.deliver(delivery)

    def cancel(self, consumer_tag: str) -> None:
        """Stop a consumer and release its buffered messages. Delivered ones stay leased.

        This must not block: Celery calls it from signal handlers and finalizers, in any thread.
        """
        if consumer := self.consumers.pop(consumer_tag, None):
            consumer.is_cancelled = True
            self._session.loop.soon(self._release_buffered)

    def request_replies(self) -> None:
        """Pull from the reply queues, because the application is waiting for a message."""
        if any(puller.source.is_reply_queue for puller in self._pullers):
            self._session.loop.soon(partial(self._start_pullers, with_replies=True))

    def report_outage(self, error: SprawlError) -> None:
        """Make the application reconnect before it starts another prefetched task.

        Consumers of temporary queues only wait, because Celery does not restart all of them.
        """
        if self._outage is None:
            self._outage = error
            self._inbox.put_first(self.raise_outage)

    def raise_outage(self) -> bool:
        """Raise the reported outage in the application's thread, if it consumes a durable queue."""
        error, self._outage = self._outage, None
        if any(consumer.discover for consumer in list(self.consumers.values())):
            raise KombuConnectionError(str(error)) from error
        return False

    async def start(self, consumer: Consumer, sources: list[Source]) -> None:
        """Start pulling from those of ``sources`` that are new to the consumer."""
        for source in self._new_sources(consumer, sources):
            await self._open(source)
        order = consumer.number if self._session.has_queue_order else 0
        self._pullers = [puller for puller in self._pullers if not puller.is_stopped] + [
            _Puller(consumer, source, (source.priority, order), not source.is_reply_queue)
            for source in self._new_sources(consumer, sources)
        ]
        self._last_rank = max((puller.rank for puller in self._pullers), default=(0, 0))
        inbox = self._inbox
        self._start_pullers(with_replies=inbox.is_registered or inbox.waiters_count > 0)
        if consumer.discover and (self._discovery_task is None or self._discovery_task.done()):
            self._session.outages.listeners.add(self)
            self._discovery_task = asyncio.create_task(self._discover_sources())

    async def get(self, sources: list[Source], forwarder: Forwarder) -> Delivery | None:
        """Lease one message without waiting for one to arrive."""
        outages = self._session.outages
        for source in sources:
            if source.is_paused or forwarder.is_blocked(source):
                continue
            subscription = await self._open(source)
            subscription.set_reader(None)
            # A message that was just requeued must be found.
            await outages.wait(subscription.settling, _CLOSE_WAIT_S)
            if outages.is_unreachable:
                await outages.check_connection(None)
            pull = asyncio.create_task((subscription := await self._open(source)).fetch(1, 0))
            try:
                await outages.wait([pull], bounds.CALL_TIMEOUT_S)
                if not pull.done():
                    raise KombuConnectionError(f"cannot pull from {source.name}: no node serves it")
            finally:
                pull.cancel()
            if (messages := pull.result()) and forwarder.is_diverted(source):
                messages = await forwarder.forward(source, subscription, messages)
                if not messages:
                    return await self.get(sources[:1], forwarder)
            if messages:
                delivery = Delivery(next(self._tags), messages[0], source, subscription)
                return self._unacked.setdefault(delivery.tag, delivery)
        return None

    async def close(self, surviving: Mapping[int, Callable[[], bool]]) -> None:
        """Stop all consumers, send the pending acks and requeue the unacknowledged messages.

        A message whose tag is in ``surviving`` stays leased while that function returns True.
        """
        while self.consumers:
            self.consumers.popitem()[1].is_cancelled = True
        if self._discovery_task is not None:
            self._discovery_task.cancel()
        self._release_buffered()
        await self._session.outages.wait(self._pull_tasks, _CLOSE_WAIT_S)
        for task in self._pull_tasks:
            task.cancel()
        self._requeue_finished(
            surviving, [tag for tag in list(self._unacked) if tag not in surviving]
        )
        await self._session.outages.wait(self._settling, bounds.DRAIN_S_MAX)

    def _requeue_finished(
        self, surviving: Mapping[int, Callable[[], bool]], finished_tags: list[int]
    ) -> None:
        """Requeue these messages, and later the tasks that end without being settled."""
        for tag in finished_tags:
            if tag in surviving and surviving[tag]():
                continue
            if delivery := self._unacked.pop(tag, None):
                self._requeued[tag] = delivery
                self._send(delivery, self._requeue_action(delivery))
        if self._unacked:
            # Celery ends a task before it decides to acknowledge it, so check again after a delay.
            tags = [tag for tag, will_settle in surviving.items() if not will_settle()]
            asyncio.get_running_loop().call_later(_POLL_S, self._requeue_finished, surviving, tags)

    def _requeue_action(self, delivery: Delivery) -> Settle:
        if not delivery.message.lease.is_started:
            return RELEASE
        if delivery.tag in self._unfinished:
            return REQUEUE
        return delivery.subscription.requeue_action(delivery.message)

    def _open(self, source: Source) -> Coroutine[Any, Any, SharedSubscription]:
        return self._session.subscriptions.open(source, self._session.lease_s)

    def _new_sources(self, consumer: Consumer, sources: list[Source]) -> list[Source]:
        known = {id(puller.source) for puller in self._pullers if puller.consumer is consumer}
        return [source for source in sources if id(source) not in known]

    async def _discover_sources(self) -> None:
        while self.consumers:
            await asyncio.sleep(_POLL_S)
            for consumer in list(self.consumers.values()):
                try:
                    sources = await consumer.discover() if consumer.discover else []
                    if self._new_sources(consumer, sources):
                        await self.start(consumer, sources)
                    if len(sources) > 1:  # The queue may have been paused or resumed.
                        self._capacity_changed.set()
                except SprawlError as error:
                    if not error.retryable:
                        self._inbox.put([partial(_raise_unless_cancelled, consumer, error)])

    def _start_pullers(self, *, with_replies: bool) -> None:
        for puller in self._pullers:
            if puller.task is None and (with_replies or not puller.source.is_reply_queue):
                puller.task = asyncio.create_task(self._consume(puller))
                for tasks in (self._pull_tasks, self._session.subscriptions.pull_tasks):
                    tasks.add(puller.task)
                    puller.task.add_done_callback(tasks.discard)

    async def _consume(self, puller: _Puller) -> None:
        source, inbox = puller.source, self._inbox
        try:
            while not puller.is_stopped and not self._session.subscriptions.is_exiting:
                if not (count := self._capacity(puller)):
                    # Nothing polls the source meanwhile, so check it before any lower priority.
                    if puller.rank < self._last_rank and self._free_count(puller.consumer) <= 0:
                        puller.has_backlog = True
                    self._capacity_changed.clear()
                    await self._capacity_changed.wait()
                    continue
                try:
                    has_delivered = await self._pull(puller, count)
                except SprawlError as error:
                    has_delivered = False
                    await self._recover(puller, error)
                is_wanted = inbox.is_registered or (inbox.waiters_count and not has_delivered)
                if source.is_reply_queue and not is_wanted:
                    puller.task = None
                    return
                await asyncio.sleep(0)  # Queues that were waiting for capacity go first.
        except Exception as error:  # noqa: BLE001 - raised in the application's thread
            inbox.put([partial(_raise_unless_cancelled, puller.consumer, error)])
        finally:
            puller.has_backlog = False
            self._capacity_changed.set()

    async def _recover(self, puller: _Puller, error: SprawlError) -> None:
        """Prepare for another pull from a temporary queue, or raise an error."""
        if puller.is_stopped:
            return
        if isinstance(error, NotFound):
            if not puller.source.is_temporary:  # Celery reconnects and declares it again.
                raise KombuConnectionError(error.detail) from error
            try:
                await puller.source.ensure(self._session.async_client)  # It has expired.
            except SprawlError as next_error:
                error = next_error
            else:
                return
        if not (puller.source.is_temporary and error.retryable):
            raise error
        await asyncio.sleep(_POLL_S)

    async def _pull(self, puller: _Puller, count: int) -> bool:
        """Pull once, and return whether any message was buffered.

        Queues with a backlog take turns, and reserve the capacity that they pull for. A long poll
        reserves nothing, or an empty queue would starve the others. It can therefore return more
        messages than fit, which are held or released.
        """
        source, inbox, has_backlog = puller.source, self._inbox, puller.has_backlog
        if puller.consumer.forwarder.is_diverted(source):
            await self._divert(puller, count)
            return False
        with self._reserve(puller, count if has_backlog else 0):
            subscription = await self._open(source)
            if source.is_reply_queue:
                subscription.set_reader(self._release_buffered)
            if puller.has_released and puller.rank < self._last_rank:
                # A pull that overtook the release would leave the capacity to a lower priority.
                await self._session.outages.wait(subscription.settling, _RESERVATION_S)
            wait_s = 0 if has_backlog else _PULL_WAIT_S
            messages = await subscription.fetch(count, wait_s, prefetch=not source.is_temporary)
            pulled_count = len(messages)
            if puller.consumer.discover and (
                source.priority or any(one.raw_headers for one in messages)
            ):
                messages = await self._forward(puller, subscription, messages)
        is_superseded = (
            source.is_reply_queue
            and subscription.reader != self._release_buffered
            and not (inbox.waiters_count or inbox.is_registered)
        )
        capacity = 0 if puller.consumer.is_cancelled or is_superseded else self._capacity(puller)
        # A short response does not prove that a source is empty, which lower priorities wait for.
        backlog_count = 1 if puller.rank < self._last_rank else min(count, capacity + 1)
        puller.has_backlog = pulled_count >= backlog_count
        pending = [Delivery(next(self._tags), one, source, subscription) for one in messages]
        self._accept(puller, pending, capacity)
        try:
            if pending and not (source.is_temporary or puller.is_stopped):
                interval_s = await subscription.rate_interval_s(messages[capacity:])
                await self._hold(puller, pending, interval_s)
        finally:
            puller.has_released = bool(pending)
            for delivery in pending:
                self._send(delivery, RELEASE)
        return len(pending) < len(messages)

    def _accept(self, puller: _Puller, pending: list[Delivery], count: int) -> None:
        """Move up to ``count`` deliveries from ``pending`` to the application's inbox."""
        accepted, pending[:count] = pending[:count], []
        for delivery in accepted:
            self._buffered[delivery.tag] = puller.consumer
            self._unacked[delivery.tag] = delivery
        self._inbox.put([partial(self.dispatch, delivery) for delivery in accepted])

    async def _hold(self, puller: _Puller, pending: list[Delivery], interval_s: float) -> None:
        """Give the next capacity to deliveries that have counted against a rate limit.

        If they were released, each would count again, and a busy queue would starve this one.
        """
        if not interval_s:
            return
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(max(interval_s, _PULL_WAIT_S)):
                    while not puller.is_stopped and not self._session.subscriptions.is_exiting:
                        self._accept(puller, pending, self._capacity(puller, has_leases=True))
                        if not pending:
                            return
                        puller.reserved_count = len(pending)
                        self._capacity_changed.clear()
                        await self._capacity_changed.wait()
        finally:
            puller.reserved_count = 0
            self._capacity_changed.set()

    async def _divert(self, puller: _Puller, count: int) -> None:
        """Move messages of a limited queue to its step 0. This holds up no other source."""
        source, forwarder = puller.source, puller.consumer.forwarder
        puller.has_backlog = False
        self._capacity_changed.set()
        count, pause_s = await forwarder.allowance(source, count)
        if not count:
            await asyncio.sleep(pause_s)
            return
        subscription = await self._open(source)
        messages = await subscription.fetch(count, _PULL_WAIT_S, prefetch=True)
        # Messages are left only if the limit has just been removed.
        for message in await forwarder.forward(source, subscription, messages):
            subscription.settle(message, RELEASE)

    async def _forward(
        self, puller: _Puller, subscription: SharedSubscription, messages: list[LeasedMessage]
    ) -> list[LeasedMessage]:
        """Move the messages that belong in other steps, start pulling those, and return the rest."""
        consumer = puller.consumer
        puller.has_backlog = bool(messages)
        remaining = await consumer.forwarder.forward(puller.source, subscription, messages)
        if len(remaining) < len(messages):
            with suppress(SprawlError):  # The periodic discovery reports it.
                sources = await consumer.forwarder.sources()
                if self._new_sources(consumer, sources):
                    await self.start(consumer, sources)
        return remaining

    @contextmanager
    def _reserve(self, puller: _Puller, count: int) -> Iterator[None]:
        """Reserve capacity for a limited time, so that an unavailable queue blocks no other."""

        def release() -> None:
            puller.reserved_count, puller.has_backlog = 0, False
            self._capacity_changed.set()

        puller.reserved_count = count
        timer = asyncio.get_running_loop().call_later(_RESERVATION_S, release)
        try:
            yield
        finally:
            timer.cancel()
            release()

    def _release_buffered(self, source_name: str = "") -> None:
        """Release the buffered messages of cancelled consumers, and those of the named source."""
        for tag, consumer in self._buffered.copy().items():
            delivery = self._unacked.get(tag)
            is_match = delivery and (consumer.is_cancelled or delivery.source.name == source_name)
            if is_match and self._buffered.pop(tag, None) is not None:
                self._send(self._unacked.pop(tag), RELEASE)
        self._capacity_changed.set()

    def _free_count(self, consumer: Consumer) -> int:
        count = _BUFFERED_MAX - len(self._buffered)
        if self._prefetch_count and not consumer.no_ack:
            count = min(count, self._prefetch_count - len(self._unacked))
        return count

    def _capacity(self, puller: _Puller, *, has_leases: bool = False) -> int:
        """Return how many messages a puller may add. With ``has_leases``, ignore reservations."""
        count = 0 if puller.source.is_paused else self._free_count(puller.consumer)
        for other in self._pullers:
            has_backlog = other.has_backlog and not other.source.is_paused
            if count <= 0 or (has_backlog and other.rank < puller.rank):
                return 0
            if other.rank == puller.rank and not has_leases:
                count -= other.reserved_count
        return max(count, 0)

    def _send(self, delivery: Delivery, action: Settle) -> None:
        delivery.subscription.settle(delivery.message, action, self._settling)
        self._capacity_changed.set()


def _raise_unless_cancelled(consumer: Consumer, error: Exception) -> bool:
    if consumer.is_cancelled:
        return False
    raise error
