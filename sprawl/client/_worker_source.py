"""A worker's requests to one subscription, and its record of the acks that are not confirmed.

Every pull has the headers ``Prefetch: true`` and ``Pull-Id``, so neither a crash nor a lost
response costs an attempt of a job that has not started. To stop a poll, the worker repeats its
``Pull-Id`` with ``wait_s: 0``, because closing the connection could strand leased jobs. A failed
poll is repeated without a wait, so that ``outage_timeout_s`` includes no healthy wait. A poll's
stale ack causes no warning, because a node forwards the poll again after a failover, with acks that
may have been applied.

| Event | The worker |
|---|---|
| A job has ``confirm_start``, or its response took half a lease | Sends ``started`` once a handler is free, and waits for ``ok`` |
| Such a job finishes | Acks it before the next job starts, which could crash the worker |
| A finished job returns because its lease expired | Acks it without running the handler again |
| A late extension is stale | Stops the handler with ``lease_lost``, and keeps extending until it ends |
| That handler ends | Sends a nack that counts, because a late ``untried`` one would refund the attempt |
| No node responds | Lets the handler run, because a restart keeps its lease and a late ack withdraws its dead letter |
| A handler times out | Nacks the job at once, because a hung handler would block its key forever |
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from sprawl.client._logging import get_logger
from sprawl.client._prefetch import PrefetchWindow, rate_interval_s
from sprawl.client._puller import Puller, PullResult, PullSource
from sprawl.client._scheduler import Pull, SourceState, poll_wait_s
from sprawl.client.ack_batcher import Effect
from sprawl.client.lease import LeasedMessage
from sprawl.client.subscription import Subscription
from sprawl.client.subscriptions import SubscriptionConfig, Subscriptions
from sprawl.errors import SprawlError

_log: Final = get_logger("sprawl.client.worker")

_UNCONFIRMED_MAX: Final = 10_000
_CONFIG_REFRESH_S: Final = 10.0


class _Finished(NamedTuple):
    """An attempt whose handler has run."""

    attempt: int
    term_reason: str | None
    is_refundable: bool
    output: bytes | None

    def is_repeated_by(self, message: LeasedMessage) -> bool:
        """Return whether a delivery results from this attempt's expiry, not from a seek."""
        # A seek restarts the attempts. A refund repeats the number, and asks for a confirmed start.
        is_refund = self.is_refundable and message.lease.requires_start_confirmation
        return message.attempt > self.attempt or (is_refund and message.attempt == self.attempt)


class Source(PullSource):
    """One subscription of a worker.

    Args:
        subscription: The open subscription.
        config: Its settings.
        rank: 0 for the highest priority.
        window: Sizes its prefetch.
        puller: The worker's puller.
        on_start: Starts the handlers of messages.
        on_failure: Stops the worker after an error that cannot be retried.
    """

    def __init__(
        self,
        subscription: Subscription,
        config: SubscriptionConfig,
        *,
        rank: int,
        window: PrefetchWindow,
        puller: Puller,
        on_start: Callable[[Source, list[LeasedMessage]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        super().__init__(SourceState(rank, poll_wait_s(config.lease_s), window))
        self.subscription: Final = subscription
        self.window: Final = window
        self._config = config
        self._puller = puller
        self._on_start = on_start
        self._on_failure = on_failure
        # The subscription's ``revocation_count`` before the last pull, if that pull prefetched.
        self._prefetch_revocations: int | None = None
        self._prefetched = asyncio.Event()
        # The messages whose ack or term is pending or came too late, by id.
        self._unconfirmed: dict[str, _Finished] = {}

    @property
    def has_history(self) -> bool:
        return self._config.history

    @property
    def is_buffer_revoked(self) -> bool:
        return self._prefetch_revocations not in (None, self.subscription.revocation_count)

    async def pull(self, pull: Pull[LeasedMessage], stop: asyncio.Future[None]) -> PullResult:
        revocations = self.subscription.revocation_count
        if pull.wait_s:
            for message in pull.acks:  # Another poll can return it before this one ends.
                self._remember(message)
        messages, acks = await self.subscription.ack_and_fetch(
            pull.acks, pull.count, pull.wait_s, stop
        )
        if pull.wait_s:
            for message in pull.acks:
                self._unconfirmed.pop(message.id, None)
        if rejected := [(message, effect) for message, effect in acks if not effect]:
            self._ack_late(rejected, {one.id for one in messages}, is_poll=bool(pull.wait_s))
        self.window.record_messages(messages)
        self._prefetch_revocations = revocations if pull.is_prefetch else None
        if pull.is_prefetch:
            self._prefetched.set()
        # A released message would count against a rate limit again.
        hold_s = rate_interval_s(self._config, messages)
        return PullResult(self._settle_repeats(messages), len(messages), hold_s)

    def start(self, messages: list[LeasedMessage]) -> None:
        self._on_start(self, messages)

    def ack(self, messages: list[LeasedMessage], *, is_repeat: bool) -> None:
        for message in messages:
            self.track(message, message.ack(), is_repeat=is_repeat)

    def release(self, messages: list[LeasedMessage]) -> asyncio.Future[Effect]:
        return [release(message) for message in messages][-1]

    def report_failure(self, error: BaseException) -> None:
        self._on_failure(error)

    async def watch_config(self, admin: Subscriptions) -> None:
        """Reload the settings periodically while prefetching, because an edit can forbid it."""
        while True:
            await asyncio.sleep(_CONFIG_REFRESH_S)
            self._prefetched.clear()
            await self._prefetched.wait()
            with suppress(SprawlError):  # Pulls report an outage or a deleted subscription.
                self.window.apply_config((await admin.get(self.subscription.name)).config)

    def track(
        self, message: LeasedMessage, result: asyncio.Future[Effect], *, is_repeat: bool = False
    ) -> asyncio.Future[Effect]:
        """Remember a message until its ack or term is confirmed, and log any failure.

        With ``is_repeat``, an earlier request may have settled it, so a stale result is not logged.
        """
        if message.lease.is_settled and not message.lease.is_nacked:
            self._remember(message)
        result.add_done_callback(partial(self._on_result, message, is_repeat=is_repeat))
        return result

    def fail(
        self, message: LeasedMessage, reason: str, delay_s: float | None, *, is_final: bool
    ) -> asyncio.Future[Effect] | None:
        """Nack a message, or dead-letter it if ``is_final``. Return None if it is already settled."""
        if message.lease.is_settled:
            return None
        result = message.term(reason) if is_final else message.nack(delay_s, reason=reason)
        return self.track(message, result)

    def _ack_late(
        self,
        rejected: Sequence[tuple[LeasedMessage, Effect]],
        redelivered_ids: set[str],
        *,
        is_poll: bool,
    ) -> None:
        """Repeat the acks that a pull has rejected, because a pull accepts no late ones.

        A poll carries no expiring ack, but a node forwards it again if the subscription fails over.
        """
        for message, effect in rejected:
            if message.id in redelivered_ids:
                self._remember(message)
            else:
                message.lease.is_settled = False
                self.track(message, message.ack(), is_repeat=effect is None or is_poll)
        if any(effect is False for _, effect in rejected):
            self._puller.release_buffer(self)  # A seek may have revoked their leases too.

    def _remember(self, message: LeasedMessage) -> None:
        """Record that a message is finished, although a node may deliver it again."""
        if len(self._unconfirmed) >= _UNCONFIRMED_MAX:
            del self._unconfirmed[next(iter(self._unconfirmed))]
        lease = message.lease
        self._unconfirmed[message.id] = _Finished(
            message.attempt, lease.term_reason, lease.is_prefetched, lease.output
        )

    def _settle_repeats(self, messages: list[LeasedMessage]) -> list[LeasedMessage]:
        """Settle the redeliveries of finished messages, and return the other messages."""
        if not self._unconfirmed:
            return messages
        for message in messages:
            earlier = self._unconfirmed.pop(message.id, None)
            if earlier is not None and earlier.is_repeated_by(message):
                reason, message.lease.output = earlier.term_reason, earlier.output
                self.track(message, message.ack() if reason is None else message.term(reason))
        return [message for message in messages if not message.lease.is_settled]

    def _on_result(
        self, message: LeasedMessage, result: asyncio.Future[Effect], *, is_repeat: bool
    ) -> None:
        name = self.subscription.name
        if result.cancelled():
            return
        if (error := result.exception()) is not None:
            _log.warning("Worker %s: cannot settle message %s: %r", name, message.id, error)
        elif result.result():
            self._unconfirmed.pop(message.id, None)
        elif result.result() is False and not is_repeat:
            _log.warning(
                "Worker %s: the lease of message %s expired, so it may be processed again",
                name,
                message.id,
            )


def release(message: LeasedMessage, *, is_running: bool = False) -> asyncio.Future[Effect]:
    """Return an unsettled message. See ``Lease.release``.

    If its handler still runs, it is not delivered again before its lease would have ended.
    """
    delay_s = None
    if is_running or message.lease.is_in_thread:
        # A nack would settle a cancelled job at once, and unblock its key while its handler runs.
        message.lease.is_settled |= message.lease.stop_reason == "cancelled"
        delay_s = remaining_s(message)
    # Closing the subscription waits for this request. If it fails, the lease expires.
    result = message.lease.release(delay_s)
    result.add_done_callback(asyncio.Future.exception)
    return result


def remaining_s(message: LeasedMessage) -> float:
    """Return the time until a message's lease ends."""
    return max(message.lease.until_s - asyncio.get_running_loop().time(), 0)
