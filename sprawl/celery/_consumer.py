"""A consumer of a queue, and its pulls from each of the queue's subscriptions."""

import asyncio
import itertools
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from kombu.exceptions import ConnectionError as KombuConnectionError

from sprawl.celery._forwarding import Forwarder
from sprawl.celery._inbox import Inbox
from sprawl.celery._session import Session
from sprawl.celery._source import Source
from sprawl.celery._subscriptions import ACK, RELEASE, Settle, SharedSubscription
from sprawl.client import LeasedMessage
from sprawl.client._puller import Puller, PullResult, PullSource
from sprawl.client._scheduler import Pull, SourceState, poll_wait_s
from sprawl.client.ack_batcher import Effect
from sprawl.errors import NotFound, SprawlError

# A pull waits for a commit as well as a round trip, which one pull at a time would not hide.
_OVERLAPPING_PULLS: Final = 3
_RETRY_S: Final = 1.0
_RATE_HOLD_S_MIN: Final = 1.0
# The allowance of a diverted source is valid only briefly.
_DIVERTED_WAIT_S: Final = 1.0
# The time for which a response waits for that of an earlier pull, which has the earlier messages.
_REORDER_WAIT_S: Final = 0.02


class Delivery(NamedTuple):
    """A leased message and its delivery tag. ``origin`` is None after ``basic_get``."""

    tag: int
    message: LeasedMessage
    source: Source
    subscription: SharedSubscription
    origin: ConsumerSource | None = None


@dataclass(slots=True)
class Consumer:
    """A consumer of a queue.

    Attributes:
        deliver: Returns whether the application received the message.
        discover: For a durable queue, updates and returns the sources of its priority steps.
        is_parallel: Whether its tasks run in parallel. Otherwise it needs them in order, which only
            one request at a time guarantees.
    """

    queue: str
    no_ack: bool
    deliver: Callable[[Delivery], bool]
    discover: Callable[[], Awaitable[list[Source]]] | None
    forwarder: Forwarder
    is_parallel: bool
    is_cancelled: bool = False
    number: int = field(default_factory=itertools.count().__next__)

    def raise_unless_cancelled(self, error: BaseException) -> bool:
        """Raise an error of a pull in the application's thread."""
        if self.is_cancelled:
            return False
        raise error


class SourceOwner(Protocol):
    """The receiver of a channel, as its sources use it."""

    session: Session
    inbox: Inbox
    settling: set[asyncio.Future[Effect]]

    def prefetch_limit(self, *, no_ack: bool) -> int: ...

    def free_count(self, *, no_ack: bool) -> int: ...

    def accept(self, origin: ConsumerSource, messages: list[LeasedMessage]) -> None: ...

    def release_buffered(self, source_name: str = "") -> None: ...

    async def start(self, consumer: Consumer, sources: list[Source]) -> None: ...


class ConsumerSource(PullSource):
    """One subscription of a consumer. Its methods run on the client's event loop."""

    def __init__(
        self,
        owner: SourceOwner,
        puller: Puller,
        consumer: Consumer,
        source: Source,
        subscription: SharedSubscription,
    ) -> None:
        session = owner.session
        rank = (source.priority << 32) + (consumer.number if session.has_queue_order else 0)
        super().__init__(SourceState(rank, poll_wait_s(session.lease_s)))
        self.consumer: Final = consumer
        self.source: Final = source
        self.subscription = subscription
        self._owner = owner
        self._puller = puller
        self._last_pull: asyncio.Task[object] | None = None
        if not consumer.is_parallel:
            self.state.polls_max = 1
        if source.is_reply_queue:
            self.state.full_polls_count = 0  # The result has usually not arrived yet.
        self.refresh()

    @property
    def is_stopped(self) -> bool:
        """Whether the consumer was cancelled, or the source deleted."""
        return self.consumer.is_cancelled or self.source.is_deleted

    def refresh(self) -> None:
        """Apply the prefetch limit. Pause a paused queue's step, and a reply queue without a waiter."""
        if self.consumer.is_parallel:
            limit = self._owner.prefetch_limit(no_ack=self.consumer.no_ack)
            self.state.overlap_count = math.ceil(limit / _OVERLAPPING_PULLS)
        inbox, source = self._owner.inbox, self.source
        is_unwanted = source.is_reply_queue and not (inbox.is_registered or inbox.waiters_count)
        self.state.is_paused = source.is_paused or is_unwanted

    def close(self) -> None:
        """Stop pulling. Delivered messages stay leased."""
        self._puller.close(self)

    def defer_ack(self, message: LeasedMessage) -> bool:
        """Send an ack with the next pull. Return False if the caller has to send it."""
        return self._puller.acknowledge(self, message)

    async def pull(self, pull: Pull[LeasedMessage], stop: asyncio.Future[None]) -> PullResult:
        earlier, self._last_pull = self._last_pull, asyncio.current_task()
        result = PullResult([])
        try:
            if self.consumer.forwarder.is_diverted(self.source):
                await self._divert(pull, stop)
            else:
                result = await self._fetch(pull, stop)
        except SprawlError as error:
            self._send_acks(pull, is_repeat=True)
            await self._recover(error)
        if result.messages and earlier is not None and not earlier.done():
            await asyncio.wait([earlier], timeout=_REORDER_WAIT_S)
        if self.is_stopped:
            self.close()
        elif self.source.is_paused or self._is_superseded():
            self.refresh()
            self._settle(result.messages, RELEASE)
            return PullResult([])
        elif result.messages and self.source.is_reply_queue:
            # The delivery ends the application's wait.
            self.state.is_paused = not self._owner.inbox.is_registered
        return result

    def start(self, messages: list[LeasedMessage]) -> None:
        self._owner.accept(self, messages)

    def ack(self, messages: list[LeasedMessage], *, is_repeat: bool) -> None:
        for message in messages:
            self.subscription.settle(message, ACK, self._owner.settling, is_repeat=is_repeat)

    def release(self, messages: list[LeasedMessage]) -> asyncio.Future[Effect]:
        self.refresh()  # These messages end no wait.
        return self._settle(messages, RELEASE)[-1]

    def report_failure(self, error: BaseException) -> None:
        if isinstance(error, Exception):
            self._owner.inbox.put([lambda: self.consumer.raise_unless_cancelled(error)])

    def _settle(
        self, messages: list[LeasedMessage], action: Settle
    ) -> list[asyncio.Future[Effect]]:
        return [self.subscription.settle(one, action, self._owner.settling) for one in messages]

    def _send_acks(self, pull: Pull[LeasedMessage], *, is_repeat: bool) -> None:
        """Send the acks that a pull has not applied."""
        acks, pull.acks = pull.acks, []
        self.ack([one for one in acks if not one.lease.is_settled], is_repeat=is_repeat)

    def _is_superseded(self) -> bool:
        """Return whether another connection has become the reader of this reply queue."""
        owner = self._owner
        return (
            self.source.is_reply_queue
            and self.subscription.reader != owner.release_buffered
            and not (owner.inbox.waiters_count or owner.inbox.is_registered)
        )

    async def _open(self) -> SharedSubscription:
        """Return the subscription, which is closed after a while without pulls or messages."""
        session = self._owner.session
        self.subscription = await session.subscriptions.open(self.source, session.lease_s)
        return self.subscription

    async def _fetch(self, pull: Pull[LeasedMessage], stop: asyncio.Future[None]) -> PullResult:
        source, subscription, owner = self.source, await self._open(), self._owner
        if source.is_reply_queue:
            subscription.set_reader(owner.release_buffered)
        messages = await subscription.fetch(
            pull.count,
            pull.wait_s,
            acks=pull.acks,
            pending=owner.settling,
            stop=stop,
            prefetch=not source.is_temporary,
        )
        received_count = len(messages)
        if source.is_temporary or not messages:
            return PullResult(messages, received_count)
        if source.priority or any(one.raw_headers for one in messages):
            messages = await self._forward(messages)
        # A released message would count against a rate limit again, so a busy queue could starve this one.
        may_wait = self.state.rank or len(messages) > owner.free_count(no_ack=self.consumer.no_ack)
        interval_s = await subscription.rate_interval_s(messages) if may_wait else 0
        return PullResult(
            messages, received_count, interval_s and max(interval_s, _RATE_HOLD_S_MIN)
        )

    async def _forward(self, messages: list[LeasedMessage]) -> list[LeasedMessage]:
        """Move the messages that belong in other steps, start pulling those, and return the rest."""
        forwarder = self.consumer.forwarder
        remaining = await forwarder.forward(self.source, self.subscription, messages)
        if len(remaining) < len(messages):
            with suppress(SprawlError):  # The periodic discovery reports it.
                await self._owner.start(self.consumer, await forwarder.sources())
        return remaining

    async def _divert(self, pull: Pull[LeasedMessage], stop: asyncio.Future[None]) -> None:
        """Move messages of a limited queue to its step 0. Only a poll does, as it holds up nothing."""
        self._send_acks(pull, is_repeat=False)
        if not pull.wait_s:
            return
        count, pause_s = await self.consumer.forwarder.allowance(self.source, pull.count)
        if not count:
            await asyncio.wait([stop], timeout=pause_s)
            return
        subscription = await self._open()
        wait_s = min(pull.wait_s, _DIVERTED_WAIT_S)
        messages = await subscription.fetch(count, wait_s, stop=stop, prefetch=True)
        # Messages are left only if the limit has just been removed.
        remaining = await self.consumer.forwarder.forward(self.source, subscription, messages)
        self._settle(remaining, RELEASE)

    async def _recover(self, error: SprawlError) -> None:
        """Prepare for another pull from a temporary queue, or raise an error."""
        if self.is_stopped:
            return
        if isinstance(error, NotFound):
            if not self.source.is_temporary:  # Celery reconnects and declares it again.
                raise KombuConnectionError(error.detail) from error
            try:
                await self.source.ensure(self._owner.session.async_client)  # It has expired.
            except SprawlError as next_error:
                error = next_error
            else:
                return
        if not (self.source.is_temporary and error.retryable):
            raise error
        await asyncio.sleep(_RETRY_S)
