"""Lease messages for a worker's free capacity, from one or more subscriptions in priority order.

A subscription with a backlog is pulled without waiting, and that request also acknowledges the
messages that have finished since the last one. An empty subscription has a long poll in the
background, and its acknowledgements are sent separately.

A long poll can return after another subscription has taken the capacity. Its messages are buffered
briefly, because they have already counted against ``max_rate`` and would count again if released.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from sprawl.client import bounds
from sprawl.client.ack_batcher import Effect
from sprawl.client.lease import LeasedMessage
from sprawl.client.subscription import Subscription

_log: Final = logging.getLogger("sprawl.client.worker")

_UNCONFIRMED_MAX: Final = 10_000
_LINGER_S_MAX: Final = 0.05


class Source:
    """One subscription of a worker. ``rank`` is 0 for the highest priority."""

    def __init__(self, subscription: Subscription, rank: int) -> None:
        self.subscription: Final = subscription
        self.rank: Final = rank
        self.long_poll: asyncio.Task[list[LeasedMessage]] | None = None
        self.long_poll_count = 0
        # Messages whose handlers have returned, to be acknowledged with the next pull.
        self.finished: list[LeasedMessage] = []
        # Whether the last pull returned fewer messages than it asked for.
        self.is_empty = False
        # Messages started from subscriptions of higher priority since this one's last pull.
        self.skipped_count = 0
        # Leased messages that wait for capacity, and the timer that releases them.
        self.buffered: list[LeasedMessage] = []
        self.release_timer: asyncio.TimerHandle | None = None
        # The attempt and term reason of each message whose ack or term is pending or came too late.
        self._unconfirmed: dict[str, tuple[int, str | None]] = {}

    @property
    def turns_count(self) -> int:
        """Number of messages that this subscription may start ahead of those with priority."""
        return self.skipped_count // (bounds.PRIORITY_RATIO * self.rank) if self.rank else 0

    def track(
        self, message: LeasedMessage, result: "asyncio.Future[Effect]"
    ) -> "asyncio.Future[Effect]":
        """Remember a message until its ack or term is confirmed, and log any failure."""
        if message.lease.is_settled and not message.lease.is_nacked:
            self._remember(message)
        result.add_done_callback(partial(self._on_result, message))
        return result

    def ack_late(self, expired: list[LeasedMessage], redelivered_ids: set[str]) -> None:
        """Repeat the acks that a pull has rejected, because a pull accepts no late ones."""
        for message in expired:
            if message.id in redelivered_ids:
                self._remember(message)
            else:
                message.lease.is_settled = False
                self.track(message, message.ack())

    def _remember(self, message: LeasedMessage) -> None:
        """Record that a message is finished, although a node may deliver it again."""
        if len(self._unconfirmed) >= _UNCONFIRMED_MAX:
            del self._unconfirmed[next(iter(self._unconfirmed))]
        self._unconfirmed[message.id] = message.attempt, message.lease.term_reason

    def settle_repeats(self, messages: list[LeasedMessage]) -> list[LeasedMessage]:
        """Settle the redeliveries of finished messages, and return the other messages."""
        if not self._unconfirmed:
            return messages
        for message in messages:
            earlier = self._unconfirmed.pop(message.id, None)
            # A seek or a redrive restarts the attempts, and the handler must run again.
            if earlier is not None and message.attempt > earlier[0]:
                reason = earlier[1]
                self.track(message, message.ack() if reason is None else message.term(reason))
        return [message for message in messages if not message.lease.is_settled]

    def release_buffered(self) -> None:
        """Return the buffered messages, so that other workers can start them."""
        if self.release_timer is not None:
            self.release_timer.cancel()
        buffered, self.buffered = self.buffered, []
        for message in buffered:
            release(message)

    def _on_result(self, message: LeasedMessage, result: "asyncio.Future[Effect]") -> None:
        if not result.cancelled() and result.exception() is None and result.result():
            self._unconfirmed.pop(message.id, None)
        report_settled(self.subscription.name, message, result)


class Puller:
    """Pulls messages and passes them to ``start``.

    Args:
        subscriptions: Open subscriptions, highest priority first.
        free_count: Returns the number of messages that can start now.
        start: Starts the handler for a message.
        wait_s: Duration of a long poll.
    """

    def __init__(
        self,
        subscriptions: Sequence[Subscription],
        free_count: Callable[[], int],
        start: Callable[[Source, LeasedMessage], None],
        wait_s: float,
    ) -> None:
        self._sources = [Source(one, rank) for rank, one in enumerate(subscriptions)]
        self._free_count = free_count
        self._start = start
        self._wait_s = wait_s
        self._changed = asyncio.Event()
        self.is_stopping = False

    def wake(self) -> None:
        """Report that a handler has finished."""
        self._changed.set()

    def stop(self) -> None:
        """Make ``run`` release the messages of its pending pulls and return."""
        self.is_stopping = True
        self._changed.set()
        for source in self._sources:
            _flush_acks(source)
            source.release_buffered()

    def defer_ack(self, source: Source, message: LeasedMessage) -> bool:
        """Acknowledge a message with the next pull. Return False if none is about to be sent."""
        if self.is_stopping or source.long_poll is not None:
            return False
        source.finished.append(message)
        return True

    async def run(self) -> None:
        """Pull until ``stop`` is called. Raise the error of a pull that cannot be retried."""
        try:
            while not self.is_stopping or any(one.long_poll for one in self._sources):
                self._changed.clear()
                await self._fill_free_capacity()
                await self._changed.wait()
        finally:
            self.stop()
            polls = [one.long_poll for one in self._sources if one.long_poll is not None]
            for poll in polls:
                poll.cancel()
            await asyncio.gather(*polls, return_exceptions=True)

    async def _fill_free_capacity(self) -> None:
        """Offer the free capacity to each subscription once, up to the first with a backlog."""
        for source in self._sources:
            if (poll := source.long_poll) is not None and poll.done():
                source.long_poll = None
                # A busy worker cannot poll again now, so messages may arrive unnoticed.
                source.is_empty = (
                    len(poll.result()) < source.long_poll_count and self._free_count() > 0
                )
                self._dispatch(source, poll.result())
                self._changed.set()
        for source in reversed(self._sources):
            if source.turns_count:
                await self._pull(source, source.turns_count)
        for source in self._sources:
            await self._pull(source, bounds.PAGE_MESSAGES_MAX)
            if not source.is_empty and source.long_poll is None:
                # It also gets the capacity that was freed during its pull, in the next round.
                for lower in self._sources[source.rank + 1 :]:
                    _flush_acks(lower)
                break
        if not self._free_count():
            for source in self._sources:
                _flush_acks(source)

    async def _pull(self, source: Source, count_max: int) -> None:
        count = min(self._free_count(), count_max)
        if count <= 0 or self.is_stopping or source.long_poll is not None:
            return
        source.skipped_count = 0
        if source.buffered:
            self._start_buffered(source, count)
            self._changed.set()
            await self._pull(source, count_max - count)
            return
        subscription = source.subscription
        if source.is_empty and not source.finished:
            source.long_poll_count = self._free_count()
            source.long_poll = asyncio.create_task(
                subscription.fetch(source.long_poll_count, self._wait_s),
                name=f"pull of {subscription.name}",
            )
            source.long_poll.add_done_callback(lambda _: self._changed.set())
            return
        finished = source.finished[: bounds.ACK_IDS_MAX]
        del source.finished[: len(finished)]
        began_s = time.monotonic()
        try:
            messages, expired = await subscription.ack_and_fetch(finished, count)
        except BaseException:
            # The node may have applied these acks, so a stale result is no sign of an expired lease.
            for message in finished:
                message.ack().add_done_callback(partial(_report_failed, subscription.name, message))
            raise
        if expired:
            source.ack_late(expired, {message.id for message in messages})
        source.is_empty = len(messages) < count
        self._dispatch(source, messages)
        if self._free_count():
            if not source.is_empty:
                await self._linger(count, (time.monotonic() - began_s) / 2)
            self._changed.set()

    async def _linger(self, last_count: int, timeout_s: float) -> None:
        """Wait briefly for handlers to finish if the next pull would be much smaller than the last.

        Otherwise small and large pulls keep alternating. That halves the throughput of quick
        handlers, and a node that alternates between partitions sends little from half of them.
        """
        if self._free_count() >= last_count // 2:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s, _LINGER_S_MAX)):
                while not self.is_stopping and self._free_count() < last_count:
                    self._changed.clear()
                    await self._changed.wait()

    def _dispatch(self, source: Source, messages: list[LeasedMessage]) -> None:
        """Start as many messages as possible. Buffer those whose capacity was taken meanwhile."""
        assert not source.buffered
        if source.release_timer is not None:
            source.release_timer.cancel()
        source.buffered = source.settle_repeats(messages)
        if self.is_stopping:
            source.release_buffered()
        self._start_buffered(source, self._free_count())
        if source.buffered:
            source.is_empty = False
            rate = source.subscription.max_rate
            source.release_timer = asyncio.get_running_loop().call_later(
                max(self._wait_s, 1 / rate if rate else 0), source.release_buffered
            )

    def _start_buffered(self, source: Source, count: int) -> None:
        started, source.buffered = source.buffered[:count], source.buffered[count:]
        for message in started:
            if message.lease.is_lost:
                release(message)
            else:
                self._start(source, message)
        for lower in self._sources[source.rank + 1 :]:
            if lower.long_poll is None:
                lower.skipped_count += len(started)


def release(message: LeasedMessage) -> None:
    """Return an unsettled message without counting an attempt."""
    # Closing the subscription waits for this request. If it fails, the lease expires.
    message.nack(untried=True).add_done_callback(asyncio.Future.exception)


def report_expired(name: str, message: LeasedMessage) -> None:
    """Log that a message was settled too late."""
    _log.warning(
        "Worker %s: the lease of message %s expired, so it may be processed again", name, message.id
    )


def report_settled(name: str, message: LeasedMessage, result: "asyncio.Future[Effect]") -> None:
    """Log the result of an ack, nack or term unless it took effect."""
    if result.cancelled():
        return
    if (error := result.exception()) is not None:
        _log.warning("Worker %s: cannot settle message %s: %r", name, message.id, error)
    elif result.result() is False:
        report_expired(name, message)


def _report_failed(name: str, message: LeasedMessage, result: "asyncio.Future[Effect]") -> None:
    if not result.cancelled() and result.exception() is not None:
        report_settled(name, message, result)


def _flush_acks(source: Source) -> None:
    finished, source.finished = source.finished, []
    for message in finished:
        source.track(message, message.ack())
