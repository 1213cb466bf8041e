"""A worker's state for one subscription: its buffered messages and its pending acks."""

import asyncio
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from sprawl.client import bounds
from sprawl.client._logging import get_logger
from sprawl.client._prefetch import PrefetchWindow, rate_interval_s
from sprawl.client.ack_batcher import Effect
from sprawl.client.lease import LeasedMessage
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionConfig, Subscriptions
from sprawl.errors import SprawlError

_log: Final = get_logger("sprawl.client.worker")

_UNCONFIRMED_MAX: Final = 10_000
_CONFIG_REFRESH_S: Final = 10.0
_RELEASE_WAIT_S: Final = 2.0


class _Finished(NamedTuple):
    """An attempt whose handler has run."""

    attempt: int
    term_reason: str | None
    is_refundable: bool

    def is_repeated_by(self, message: LeasedMessage) -> bool:
        """Return whether a delivery results from this attempt's expiry, not from a seek."""
        # A seek restarts the attempts. A refund repeats the number, and asks for a confirmed start.
        is_refund = self.is_refundable and message.lease.requires_start_confirmation
        return message.attempt > self.attempt or (is_refund and message.attempt == self.attempt)


class Source:
    """One subscription of a worker. ``rank`` is 0 for the highest priority."""

    def __init__(
        self,
        subscription: Subscription,
        rank: int,
        window: PrefetchWindow,
        config: SubscriptionConfig,
    ) -> None:
        self._config: Final = config
        self.subscription: Final = subscription
        self.rank: Final = rank
        self.window: Final = window
        # The background pull that refills the buffer.
        self.refill: asyncio.Task[None] | None = None
        # Whether the last pull prefetched, and returned all that it asked for.
        self.can_refill = False
        self.long_poll: asyncio.Task[list[LeasedMessage]] | None = None
        self.long_poll_count = 0
        # Messages whose handlers have returned, to be acknowledged with the next pull.
        self.finished: list[LeasedMessage] = []
        # Whether the last pull returned fewer messages than could start.
        self.is_empty = False
        # Messages started from subscriptions of higher priority since this one's last pull.
        self.skipped_count = 0
        # Leased messages that wait for capacity, each with the time at which to release it.
        self.buffered: deque[tuple[float, LeasedMessage]] = deque()
        self._release_timer: asyncio.TimerHandle | None = None
        # The result of the buffer's last release, until ``wait_for_release`` has waited for it.
        self._last_release: asyncio.Future[Effect] | None = None
        # The subscription's ``revocation_count`` before the last pull, if that pull prefetched.
        self._prefetch_revocations: int | None = None
        self._prefetched = asyncio.Event()
        # The messages whose ack or term is pending or came too late, by id.
        self._unconfirmed: dict[str, _Finished] = {}

    @property
    def turns_count(self) -> int:
        """Number of messages that this subscription may start ahead of those with priority."""
        return self.skipped_count // (bounds.PRIORITY_RATIO * self.rank) if self.rank else 0

    @property
    def is_prefetching(self) -> bool:
        """Whether a pull or the release of the buffer will soon send the pending acks."""
        has_prefetched = bool(self.buffered) and self._prefetch_revocations is not None
        return has_prefetched or self.refill is not None

    async def pull(self, count: int, hold_s: float | None) -> int:
        """Acknowledge the finished messages, buffer up to ``count`` more, and return their number.

        ``hold_s`` is the time for which they may stay buffered, or None for a prefetch.
        """
        subscription, count = self.subscription, min(count, bounds.PAGE_MESSAGES_MAX)
        finished = self.finished[: bounds.ACK_IDS_MAX]
        del self.finished[: len(finished)]
        self._release_if_stale()
        began_s, revocations = time.monotonic(), subscription.revocation_count
        try:
            messages, expired = await subscription.ack_and_fetch(finished, count)
        except BaseException:
            # The node may have applied these acks, so a stale result is no sign of an expired lease.
            for message in finished:
                message.ack().add_done_callback(partial(_report_failed, subscription.name, message))
            raise
        pull_s = time.monotonic() - began_s
        self.window.record_pull(pull_s, count, len(messages))
        if expired:
            self._ack_late(expired, {message.id for message in messages})
            self.release_buffered()  # A seek may have revoked their leases too.
        self.buffer(messages, self.window.hold_s(pull_s) if hold_s is None else hold_s)
        if hold_s is None:
            self._prefetch_revocations, self.can_refill = revocations, len(messages) == count
            self._prefetched.set()
        return len(messages)

    async def watch_config(self, admin: Subscriptions) -> None:
        """Reload the settings periodically while prefetching, because an edit can forbid it."""
        while True:
            await asyncio.sleep(_CONFIG_REFRESH_S)
            self._prefetched.clear()
            await self._prefetched.wait()
            with suppress(SprawlError):  # Pulls report an outage or a deleted subscription.
                self.window.apply_config((await admin.get(self.subscription.name)).config)

    def buffer(self, messages: list[LeasedMessage], hold_s: float) -> None:
        """Keep messages until ``take`` returns them, for ``hold_s`` or a longer rate interval."""
        until_s = time.monotonic() + max(hold_s, rate_interval_s(self._config, messages))
        self.buffered.extend([(until_s, message) for message in self._settle_repeats(messages)])
        self._prefetch_revocations, self.can_refill = None, False
        self._schedule_release()

    def take(self, count: int) -> list[LeasedMessage]:
        """Remove up to ``count`` messages from the buffer."""
        self._release_if_stale()
        return [self.buffered.popleft()[1] for _ in range(min(count, len(self.buffered)))]

    def flush_acks(self) -> None:
        """Acknowledge the finished messages without waiting for a pull."""
        finished, self.finished = self.finished, []
        for message in finished:
            self.track(message, message.ack())

    def track(
        self, message: LeasedMessage, result: asyncio.Future[Effect]
    ) -> asyncio.Future[Effect]:
        """Remember a message until its ack or term is confirmed, and log any failure."""
        if message.lease.is_settled and not message.lease.is_nacked:
            self._remember(message)
        result.add_done_callback(partial(self._on_result, message))
        return result

    def fail(
        self, message: LeasedMessage, reason: str, *, is_final: bool
    ) -> asyncio.Future[Effect] | None:
        """Nack a message, or dead-letter it if ``is_final``. Return None if it is already settled."""
        if message.lease.is_settled:
            return None
        delay_s = None
        if message.lease.is_in_thread:
            # The worker is stopping, and the next attempt must not overlap this one.
            scheduled_s = self._config.retry[: message.attempt][-1:]
            delay_s = max([_remaining_s(message), *scheduled_s])
        result = message.term(reason) if is_final else message.nack(delay_s, reason=reason)
        return self.track(message, result)

    def _ack_late(self, expired: list[LeasedMessage], redelivered_ids: set[str]) -> None:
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
        lease = message.lease
        self._unconfirmed[message.id] = _Finished(
            message.attempt, lease.term_reason, lease.is_prefetched
        )

    def _settle_repeats(self, messages: list[LeasedMessage]) -> list[LeasedMessage]:
        """Settle the redeliveries of finished messages, and return the other messages."""
        if not self._unconfirmed:
            return messages
        for message in messages:
            earlier = self._unconfirmed.pop(message.id, None)
            if earlier is not None and earlier.is_repeated_by(message):
                reason = earlier.term_reason
                self.track(message, message.ack() if reason is None else message.term(reason))
        return [message for message in messages if not message.lease.is_settled]

    def release_buffered(self) -> None:
        """Return the buffered messages, so that other workers can start them."""
        if self._release_timer is not None:
            self._release_timer.cancel()
        self.flush_acks()
        self.window.reset()
        while self.buffered:
            self._last_release = release(self.buffered.popleft()[1])

    async def wait_for_release(self) -> bool:
        """Return whether the buffer was released since the previous call, and wait briefly if so."""
        result, self._last_release = self._last_release, None
        if result is not None:
            await asyncio.wait([result], timeout=_RELEASE_WAIT_S)
        return result is not None

    def _release_if_stale(self) -> None:
        if self.buffered and (
            self.buffered[0][0] <= time.monotonic()
            or self._prefetch_revocations not in (None, self.subscription.revocation_count)
        ):
            self.release_buffered()

    def _schedule_release(self) -> None:
        if self._release_timer is not None:
            self._release_timer.cancel()
        self._release_if_stale()
        if self.buffered:
            self._release_timer = asyncio.get_running_loop().call_later(
                self.buffered[0][0] - time.monotonic(), self._schedule_release
            )

    def _on_result(self, message: LeasedMessage, result: asyncio.Future[Effect]) -> None:
        if not result.cancelled() and result.exception() is None and result.result():
            self._unconfirmed.pop(message.id, None)
        report_settled(self.subscription.name, message, result)


def release(message: LeasedMessage, *, is_running: bool = False) -> asyncio.Future[Effect]:
    """Return an unsettled message without counting an attempt.

    If its handler still runs, it is not delivered again before its lease would have ended.
    """
    delay_s = _remaining_s(message) if is_running or message.lease.is_in_thread else None
    # Closing the subscription waits for this request. If it fails, the lease expires.
    result = message.nack(delay_s, untried=True)
    result.add_done_callback(asyncio.Future.exception)
    return result


def _remaining_s(message: LeasedMessage) -> float:
    return max(message.lease.until_s - asyncio.get_running_loop().time(), 0)


def report_expired(name: str, message: LeasedMessage) -> None:
    """Log that a message was settled too late."""
    _log.warning(
        "Worker %s: the lease of message %s expired, so it may be processed again", name, message.id
    )


def report_settled(name: str, message: LeasedMessage, result: asyncio.Future[Effect]) -> None:
    """Log the result of an ack, nack or term unless it took effect."""
    if result.cancelled():
        return
    if (error := result.exception()) is not None:
        _log.warning("Worker %s: cannot settle message %s: %r", name, message.id, error)
    elif result.result() is False:
        report_expired(name, message)


def _report_failed(name: str, message: LeasedMessage, result: asyncio.Future[Effect]) -> None:
    if not result.cancelled() and result.exception() is not None:
        report_settled(name, message, result)
