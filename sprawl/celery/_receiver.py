"""Pull and settle the messages of one channel, within its prefetch limit.

Pulls and lease extensions run on the client's event loop, so they continue while the application's
thread is busy. Coroutines and private methods run there too. The two threads share ``_buffered``
and ``_unacked``, and whichever removes a delivery from them owns it.
"""

import asyncio
import itertools
import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from kombu.exceptions import ConnectionError as KombuConnectionError

from sprawl.celery._inbox import Inbox
from sprawl.celery._session import Session
from sprawl.celery._source import Source
from sprawl.client import LeasedMessage, Subscription
from sprawl.client.ack_batcher import Effect
from sprawl.errors import NotFound

# Pulls are short, so that closing can wait for them. The messages of a cancelled pull would be
# unavailable until their leases expire.
_PULL_WAIT_S: Final = 1.0
_CLOSE_WAIT_S: Final = 3.0
_RESERVATION_S: Final = 1.0
# Messages that were pulled but not yet passed to the application.
_BUFFERED_MAX: Final = 256

_log: Final = logging.getLogger("sprawl.celery")

Settle = Callable[[LeasedMessage], "asyncio.Future[Effect]"]
ACK: Final[Settle] = LeasedMessage.ack
REQUEUE: Final[Settle] = partial(LeasedMessage.nack, delay_s=0)
_RELEASE: Final[Settle] = partial(LeasedMessage.nack, untried=True)


class Delivery(NamedTuple):
    """A leased message and its delivery tag."""

    tag: int
    message: LeasedMessage
    source: Source


@dataclass(slots=True)
class Consumer:
    """A consumer of a queue. ``deliver`` returns whether the application received the message."""

    queue: str
    no_ack: bool
    deliver: Callable[[Delivery], bool]
    is_cancelled: bool = False
    source_names: set[str] = field(default_factory=set)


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
        self._reserved_count = 0
        self._capacity_changed = asyncio.Event()
        self._subscriptions: dict[str, tuple[Source, Subscription]] = {}
        self._pull_tasks: set[asyncio.Task[None]] = set()
        self._settling: set[asyncio.Future[Effect]] = set()

    def set_prefetch(self, count: int) -> None:
        """Limit the unacknowledged messages of all consumers together. 0 is unlimited."""
        self._prefetch_count = count
        self._session.loop.soon(self._capacity_changed.set)

    def delivered_tags(self) -> list[int]:
        """Return the tags of the messages that the application has yet to acknowledge."""
        return [tag for tag in list(self._unacked) if tag not in self._buffered]

    def settle(self, tag: int, action: Settle) -> None:
        """Queue an ack or nack, unless the message is settled. Requests are batched."""
        if delivery := self._unacked.pop(tag, None):
            self._session.loop.soon(partial(self._send, delivery.message, action))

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
            self.settle(delivery.tag, _RELEASE)
            return False
        return consumer.deliver(delivery)

    def cancel(self, consumer_tag: str) -> None:
        """Stop a consumer and release its buffered messages. Delivered ones stay leased.

        This must not block: Celery calls it from signal handlers and finalizers, in any thread.
        """
        if consumer := self.consumers.pop(consumer_tag, None):
            consumer.is_cancelled = True
            self._session.loop.soon(self._release_cancelled)

    def flush_at_exit(self, timeout_s: float) -> None:
        """Send the pending acks of a channel that the application did not close."""
        with suppress(TimeoutError):
            self._session.loop.call(self.close(), timeout_s)

    async def start(self, consumer: Consumer, sources: list[Source]) -> None:
        """Start pulling from those of ``sources`` that are new to the consumer."""
        for source in sources:
            if source.name not in consumer.source_names:
                subscription = await self._open(source)
                consumer.source_names.add(source.name)
                task = asyncio.create_task(self._consume(consumer, source, subscription))
                self._pull_tasks.add(task)
                task.add_done_callback(self._pull_tasks.discard)
        consumer.source_names &= {source.name for source in sources}

    async def get(self, sources: list[Source]) -> Delivery | None:
        """Lease one message without waiting."""
        if self._settling:  # A message that was just requeued must be found.
            await asyncio.wait(self._settling, timeout=_CLOSE_WAIT_S)
        for source in sources:
            if messages := await (await self._open(source)).fetch(1, 0):
                return self._track(messages[0], source)
        return None

    async def close(self) -> None:
        """Stop all consumers, send the pending acks and requeue the unacknowledged messages."""
        while self.consumers:
            self.consumers.popitem()[1].is_cancelled = True
        self._release_cancelled()
        if self._pull_tasks:
            await asyncio.wait(self._pull_tasks, timeout=_CLOSE_WAIT_S)
        for task in self._pull_tasks:
            task.cancel()
        opened, self._subscriptions = self._subscriptions, {}
        await asyncio.gather(*(subscription.close() for _, subscription in opened.values()))
        self._unacked.clear()

    async def _open(self, source: Source) -> Subscription:
        # Each `inspect` call uses a new queue on the same channel.
        for name, (other, subscription) in list(self._subscriptions.items()):
            if other.is_deleted and self._subscriptions.pop(name, None) is not None:
                await subscription.close()
        if source.name not in self._subscriptions:
            client = self._session.async_client
            config = (await source.ensure(client)).config
            config = msgspec.structs.replace(config, lease_s=self._session.lease_s)
            subscription = client.subscription(source.name).open_with(config, for_worker=True)
            self._subscriptions[source.name] = source, subscription
        return self._subscriptions[source.name][1]

    async def _consume(
        self, consumer: Consumer, source: Source, subscription: Subscription
    ) -> None:
        try:
            while True:
                try:
                    return await self._pull(consumer, source, subscription)
                except NotFound as error:
                    if consumer.is_cancelled or source.is_deleted:
                        return None
                    if not source.is_temporary:  # Celery reconnects and declares it again.
                        raise KombuConnectionError(error.detail) from error
                await source.ensure(self._session.async_client)  # It expired during an outage.
        except Exception as error:  # noqa: BLE001 - raised in the application's thread
            self._inbox.put([partial(_raise_unless_cancelled, consumer, error)])

    async def _pull(self, consumer: Consumer, source: Source, subscription: Subscription) -> None:
        """Pull until the consumer is cancelled.

        Queues with a backlog take turns, and reserve the capacity that they pull for. A long poll
        reserves nothing, or an empty queue would starve the others. It releases any excess instead.
        """
        has_backlog = True
        while not consumer.is_cancelled and not source.is_deleted:
            if not (count := self._capacity(consumer)):
                self._capacity_changed.clear()
                await self._capacity_changed.wait()
                continue
            with self._reserve(count if has_backlog else 0):
                messages = await subscription.fetch(count, 0 if has_backlog else _PULL_WAIT_S)
            capacity = 0 if consumer.is_cancelled else self._capacity(consumer)
            has_backlog = len(messages) == count or len(messages) > capacity
            for message in messages[capacity:]:
                self._send(message, _RELEASE)
            deliveries = [self._track(message, source, consumer) for message in messages[:capacity]]
            self._inbox.put([partial(self.dispatch, delivery) for delivery in deliveries])
            await asyncio.sleep(0)  # Queues that were waiting for capacity go first.

    @contextmanager
    def _reserve(self, count: int) -> Iterator[None]:
        """Reserve capacity for a limited time, so that an unavailable queue blocks no other."""

        def release() -> None:
            nonlocal count
            self._reserved_count -= count
            count = 0
            self._capacity_changed.set()

        self._reserved_count += count
        timer = asyncio.get_running_loop().call_later(_RESERVATION_S, release)
        try:
            yield
        finally:
            timer.cancel()
            release()

    def _release_cancelled(self) -> None:
        for tag, consumer in self._buffered.copy().items():
            if consumer.is_cancelled and self._buffered.pop(tag, None) is not None:
                self._send(self._unacked.pop(tag).message, _RELEASE)
        self._capacity_changed.set()

    def _capacity(self, consumer: Consumer) -> int:
        count = _BUFFERED_MAX - len(self._buffered)
        if self._prefetch_count and not consumer.no_ack:
            count = min(count, self._prefetch_count - len(self._unacked))
        return max(count - self._reserved_count, 0)

    def _track(
        self, message: LeasedMessage, source: Source, consumer: Consumer | None = None
    ) -> Delivery:
        message.lease.hold_s = math.inf  # Only Celery's time limits end a task.
        delivery = Delivery(next(self._tags), message, source)
        if consumer is not None:
            self._buffered[delivery.tag] = consumer
        self._unacked[delivery.tag] = delivery
        return delivery

    def _send(self, message: LeasedMessage, action: Settle) -> None:
        result = action(message)
        self._settling.add(result)
        result.add_done_callback(partial(self._on_settled, message, action is ACK))
        self._capacity_changed.set()

    def _on_settled(self, message: LeasedMessage, is_ack: bool, done: asyncio.Future[Any]) -> None:
        self._settling.discard(done)
        if done.cancelled() or isinstance(error := done.exception(), NotFound):
            return
        if is_ack and (error is not None or done.result() is False):
            _log.warning(
                "Could not acknowledge message %s of %s, which may be delivered again: %s",
                message.id,
                message.topic,
                error or "its lease has ended",
            )


def _raise_unless_cancelled(consumer: Consumer, error: Exception) -> bool:
    if consumer.is_cancelled:
        return False
    raise error
