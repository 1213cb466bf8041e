"""Consume a subscription: prefetch messages and keep their leases alive.

A lease is extended while its message is buffered or referenced by the application. If a node
redelivers a message that is still held, the existing lease continues and the application does not
see the message twice. Prefetched messages are released when their leases may have been revoked:
after a seek by this client, or when a node reports a stale ack id. ``heartbeats`` recalls them
after a cancellation or a pause, and tells the application about a lost lease.

A prefetched message uses no attempt until the node learns that it has started, usually from the
next heartbeat. If the node cannot afford to learn that late, it asks for a confirmed start.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

from sprawl.client import bounds
from sprawl.client._pull_request import Page, PulledMessage, PullRequest
from sprawl.client._values import plain_text
from sprawl.client._worker_name import check_worker_name, consumer_headers
from sprawl.client.ack_batcher import AckBatcher, Effect
from sprawl.client.caller import Caller
from sprawl.client.decrypting import decrypt_or_nack
from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.encryption import Encryption
from sprawl.client.heartbeats import Heartbeats
from sprawl.client.http import Request
from sprawl.client.lease import Lease, LeasedMessage, is_failure
from sprawl.client.message import members_of
from sprawl.client.outage_log import retry_during_outage
from sprawl.client.retry import Retry
from sprawl.client.subscriptions import (
    SubscriptionConfig,
    SubscriptionOptions,
    Subscriptions,
    path_of,
)
from sprawl.client.worker_monitor import WorkerMonitor
from sprawl.client.worker_setup import declare_subscription
from sprawl.errors import BadAnswer, Closed, InvalidRequest


class Subscription:
    """A consumer of a subscription. Create one with ``Client.subscription``.

    Open it with ``async with``, then iterate from any number of tasks. Leaving the block releases
    unsettled messages immediately. After an exception, those that the application has received
    follow the ``retry`` schedule instead.

    The client extends a message's lease while the application references it, so an abandoned
    message is redelivered. Only the messages that the application has received use an attempt, also
    if the process crashes. Concurrent acks share a request, so use several tasks or
    ``asyncio.gather`` for throughput. Only a cancellation or a lost lease sets a message's
    ``is_stopping``.

    Attributes:
        name: Subscription name.
        gaps_count: Number of offset ranges that were removed before they were settled.
        undecryptable_count: Number of deliveries that were logged and nacked, instead of being
            returned, because they could not be decrypted.
        outage_retry: How pulls and acknowledgements are retried while no node is reachable.
        max_rate: The rate limit when the subscription was opened, or 0.
    """

    def __init__(
        self,
        caller: Caller,
        name: str,
        *,
        topics: Sequence[str] | None,
        prefetch: int,
        options: SubscriptionOptions,
        encryption: Encryption | None = None,
        worker_name: str | None = None,
        outage_retry: Retry | None = None,
    ) -> None:
        if not 0 <= prefetch <= bounds.PAGE_MESSAGES_MAX:
            raise InvalidRequest(
                f"prefetch must be between 0 and {bounds.PAGE_MESSAGES_MAX}, not {prefetch}",
                code="invalid_parameter",
            )
        if options and topics is None:
            raise InvalidRequest(
                f"{', '.join(options)} can only be set together with topics",
                code="invalid_parameter",
            )
        if encryption is not None:
            encryption.check_consumer(options.get("ack", "explicit"))
        self.name: Final = plain_text(name)
        self.gaps_count = 0
        self.undecryptable_count = 0
        self._encryption = encryption
        self._caller = caller
        self._topics = topics
        self._options = options
        self._prefetch = prefetch
        self._worker_name = check_worker_name(worker_name)
        self._path = path_of(name)
        self.outage_retry: Final = outage_retry or retry_during_outage(caller.retry, name)
        self._acks = AckBatcher(caller, self._path, self.outage_retry)
        # Starts do not wait behind acks, and are not repeated for expired leases.
        self._starts = AckBatcher(caller, self._path, self.outage_retry)
        self._seek_counter = caller.seeks.counter(name)
        # The values of ``revocation_count`` when the pulls of the page and of ``_pull_task`` started.
        self._page_revocations = self._pull_revocations = 0
        self._leases: WeakValueDictionary[str, Lease] = WeakValueDictionary()
        self.heartbeats: Final = Heartbeats(caller, self._path, self._leases.values)
        self._lease_s = 0.0
        self.max_rate = 0.0
        self._is_explicit = True
        self._page: deque[LeasedMessage] = deque()
        self._pull_task: asyncio.Task[list[LeasedMessage]] | None = None
        self._extend_task: asyncio.Task[None] | None = None
        self._monitor: WorkerMonitor | None = None
        self._is_open = False

    async def __aenter__(self) -> Self:
        """Open the subscription, creating it if topics were given.

        Raises:
            NotFound: The subscription does not exist.
            Conflict: It exists with another ack mode. Other differences are only logged.
        """
        if self._is_open:
            self._acks.check_owner()
        admin = Subscriptions(self._caller)
        if self._topics is None:
            config = (await admin.get(self.name)).config
        else:
            config = await declare_subscription(admin, self.name, self._topics, self._options)
        return self.open_with(config)

    def open_with(self, config: SubscriptionConfig, *, for_worker: bool = False) -> Self:
        """Open the subscription without a request, given its current settings."""
        if self._encryption is not None:
            self._encryption.check_consumer(config.ack)
        self._lease_s, self.max_rate = config.lease_s, config.max_rate
        self._is_explicit = config.ack == "explicit"
        if not self._is_explicit:
            self._prefetch = 0  # Pulling settles a message, so pull only on demand.
        self._is_open = True
        self._acks.is_for_worker = for_worker
        self._acks.headers = self._starts.headers = consumer_headers(self._worker_name)
        self._acks.loop = asyncio.get_running_loop()
        self._caller.state.resources.add(self)
        if self._is_explicit:
            self.heartbeats.open(self._lease_s)
            self._extend_task = asyncio.get_running_loop().create_task(
                self._extend_leases(), name=f"leases of {self.name}"
            )
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._acks.is_foreign:
            return  # A forked child must not release its parent's messages.
        try:
            await self.drain()
            leases = list(self._leases.values())
            received = [lease for lease in leases if lease.is_started]
            _nack_all([lease for lease in leases if not lease.is_started], untried=True)
            if received and error is not None and is_failure(error):
                await self._release(received, reason=received[0].reason_for(error))
            else:
                await self._release(received, delay_s=0)
        finally:
            self._acks.close()
            self._starts.close()
            self.heartbeats.close()
            if self._extend_task is not None:
                self._extend_task.cancel()

    async def close(self) -> None:
        """Stop consuming and release all unsettled messages."""
        await self.__aexit__(None, None, None)

    async def release_loop(self) -> None:
        """Close the subscription, because leases cannot be extended without the loop."""
        await self.close()

    async def drain(self) -> None:
        """End iteration and release prefetched messages without counting an attempt.

        Waits up to five seconds for pending acknowledgements. Running handlers keep their messages.
        """
        self._acks.check_owner()
        self._is_open = False
        pulling, self._pull_task = self._pull_task, None
        if pulling is not None:
            pulling.cancel()
            await asyncio.wait([pulling])
            if not pulling.cancelled() and pulling.exception() is None:
                self._page.extend(pulling.result())
        await self._release_page()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LeasedMessage:
        """Wait for the next message. Iteration ends only after ``drain`` or ``close``.

        Raises:
            NotFound: The subscription was deleted.
            ConnectionFailed: No node was reachable for ``outage_timeout_s``.
            Closed: The subscription was not opened in this process and event loop.
        """
        if self._acks.loop is None:
            raise Closed(f"subscription {self.name} is not open; use it as a context manager")
        self._acks.check_owner()
        while self._is_open:
            if not self._page:
                await self._load_page()
            elif self._page_revocations != self.revocation_count:
                await self._release_page()
            elif await self._start_or_drop(message := self._page.popleft()):
                return message
        raise StopAsyncIteration

    async def _start_or_drop(self, message: LeasedMessage) -> bool:
        """Return whether iteration may pass on a message that it has taken from the page."""
        try:
            may_start = await self.confirm_start(message)
        except BaseException:
            if self._is_open:
                self._page.appendleft(message)
            else:
                _nack_all([message.lease], untried=True)
            raise
        if may_start and not self._is_open:
            _nack_all([message.lease], untried=True)
        return may_start and self._is_open

    async def confirm_start(self, message: LeasedMessage) -> bool:
        """Mark a prefetched message as started, with a request only if the node has asked for one.

        Call this immediately before processing the message. Concurrent calls share a request.

        Args:
            message: A message from ``fetch`` with ``prefetch=True``.

        Returns:
            False if its lease has ended. The message must then not be processed.

        Raises:
            SprawlError: The request failed. The message must not be processed yet.
        """
        lease = message.lease
        # A redelivery during the request replaces the lease, which needs its own confirmation.
        while lease.needs_confirmation and not lease.is_lost and not lease.is_settled:
            confirmation = lease.start(self._starts, self._lease_s)
            # The lease records the result even if this call is cancelled.
            await asyncio.wait([confirmation])
            if not lease.is_settled:  # Closing the subscription releases it, and fails the request.
                confirmation.result()
        if lease.is_lost:
            lease.is_settled = True  # Otherwise a redelivery would renew this dropped lease.
        lease.is_started = not (self._is_explicit and lease.is_settled)
        return lease.is_started

    async def fetch(
        self, count: int, wait_s: Seconds = bounds.FOLLOW_WAIT_S, *, prefetch: bool = False
    ) -> list[LeasedMessage]:
        """Pull messages, without pulling ahead.

        Args:
            count: Maximum number of messages.
            wait_s: Time to wait for the first message.
            prefetch: The messages will wait in a buffer, and use no attempt until they start.
                Call ``confirm_start`` before processing each one.

        Returns:
            The leased messages, or an empty list if none arrived in time.

        Raises:
            Closed: The subscription is not open.
            NotFound: The subscription was deleted.
        """
        if not self._is_open:
            raise Closed(f"subscription {self.name} is not open; use it as a context manager")
        self._acks.check_owner()
        now = asyncio.get_running_loop().time
        until_s = now() + to_seconds(wait_s)
        while True:
            # Nodes limit the wait, and respond early when they shut down.
            left_s = max(until_s - now(), 0)
            messages = await self._pull(
                min(count, bounds.PAGE_MESSAGES_MAX),
                min(left_s, bounds.FOLLOW_WAIT_S),
                prefetch=prefetch,
            )
            if messages or not left_s or not self._is_open:
                return messages

    async def ack_and_fetch(
        self,
        finished: Sequence[LeasedMessage],
        count: int,
        wait_s: float,
        stop: asyncio.Future[None] | None,
        *,
        prefetch: bool = True,
    ) -> tuple[list[LeasedMessage], list[tuple[LeasedMessage, Effect]]]:
        """Acknowledge messages and pull up to ``count`` more in one request, as a worker does.

        The wait ends early once ``stop`` is done. After an exception, the ``finished`` messages are
        still unsettled.

        Returns:
            The new messages, and each of ``finished`` that was unsettled, with the result of its ack.
        """
        if not self._is_open:
            raise Closed(f"subscription {self.name} is closed")
        finished = [message for message in finished if not message.lease.is_settled]
        for message in finished:
            message.lease.is_settled = True
        try:
            acked = [message.lease for message in finished]
            page = await self._request_page(count, wait_s, acked, prefetch=prefetch, stop=stop)
        except BaseException:
            for message in finished:
                message.lease.is_settled = False
            raise
        # After a lost response, a stale ack id may have been settled by the first attempt.
        stale = None if page.is_repeat else False
        effects = [result == "ok" or stale for result in page.results]
        messages = self._lease_messages(page, is_started=not prefetch)
        return messages, list(zip(finished, effects, strict=False))

    # Pulling.

    @property
    def revocation_count(self) -> int:
        """A number that grows whenever prefetched messages may have lost their leases."""
        # Without explicit acks, a pulled message is settled and would not be delivered again.
        if not self._is_explicit:
            return 0
        return self._seek_counter.value + self._acks.stale_count + self._starts.stale_count

    async def _load_page(self) -> None:
        """Wait for the current pull, buffer its messages and start the next one."""
        if self._pull_task is None:
            self._pull_ahead()
        pulling = self._pull_task
        assert pulling is not None
        # Tasks share the pull, so cancelling one of them must not cancel it.
        await asyncio.wait([pulling])
        if self._pull_task is not pulling:
            return
        self._pull_task = None
        self._page.extend(pulling.result())
        self._page_revocations = self._pull_revocations
        if self._prefetch and self._page and self._page_revocations == self.revocation_count:
            self._pull_ahead()

    async def _release_page(self) -> None:
        """Return the buffered messages without counting an attempt. Revoked ones are ignored."""
        left, self._page = self._page, deque()
        await self._release([message.lease for message in left], untried=True)

    def _pull_ahead(self) -> None:
        self._pull_revocations = self.revocation_count
        self._pull_task = asyncio.get_running_loop().create_task(
            self._pull(max(self._prefetch, 1), bounds.FOLLOW_WAIT_S, prefetch=True),
            name=f"pull of {self.name}",
        )

    async def _pull(self, count: int, wait_s: float, *, prefetch: bool) -> list[LeasedMessage]:
        page = await self._request_page(count, wait_s, (), prefetch=prefetch)
        return self._lease_messages(page, is_started=not prefetch)

    async def _request_page(
        self,
        count: int,
        wait_s: float,
        acked: Sequence[Lease],
        *,
        prefetch: bool,
        stop: asyncio.Future[None] | None = None,
    ) -> Page:
        headers, pull_id = self._acks.headers, self._caller.state.next_idempotency_key()
        if self._is_explicit:
            # A resent pull gets the leases of the first attempt, whose response may be lost.
            headers += (("Pull-Id", pull_id),)
            if prefetch:
                headers += (("Prefetch", "true"),)
        # Without explicit acks, the messages in an abandoned response are never redelivered.
        template = Request("POST", f"{self._path}:pull", headers, is_idempotent=self._is_explicit)
        request = PullRequest(self._caller, template, self.outage_retry, self._lease_s)
        if (monitor := self._monitor) is None:
            return await request.send(count, wait_s, acked, stop)
        monitor.on_pull(self.name, pull_id, self._lease_s, [lease.ack_id for lease in acked])
        page = Page([])
        try:
            page = await request.send(count, wait_s, acked, stop)
        finally:
            monitor.on_pull_end(self.name, pull_id, [message.ack_id for message in page.messages])
        return page

    def _lease_messages(self, page: Page, *, is_started: bool) -> list[LeasedMessage]:
        try:
            self.gaps_count += len(page.gaps)
            messages = [
                LeasedMessage(**members_of(wire, page.topic), attempt=wire.attempt, lease=lease)
                for wire in page.messages
                if (lease := self._track_lease(wire, page)) is not None
            ]
        except ValueError as error:
            raise BadAnswer(f"invalid pull response for {self.name}: {error}") from error
        if messages:
            self.heartbeats.watch()
        if is_started:
            for message in messages:
                message.lease.is_started = True
        if self._encryption is None:
            return messages
        decrypted = decrypt_or_nack(self._encryption, self.name, messages)
        self.undecryptable_count += len(messages) - len(decrypted)
        return decrypted

    # Lease management.

    def _track_lease(self, pulled: PulledMessage, page: Page) -> Lease | None:
        """Start tracking a pulled message's lease and return it.

        If the message is a redelivery of one that this consumer still holds, renew that lease and
        return None, unless this client has asked for the redelivery with a seek.
        """
        now_s = asyncio.get_running_loop().time()
        until_s = now_s + self._lease_s
        held = self._leases.get(pulled.id)
        if held is not None and not held.is_settled and held.seeks == self._seek_counter.value:
            lease = held
            lease.renew(pulled.ack_id, until_s)
        else:
            lease = self._leases[pulled.id] = Lease(
                self._acks,
                pulled.ack_id,
                now_s,
                until_s,
                self.heartbeats.report,
                is_settled=not self._is_explicit,
            )
            lease.seeks, lease.original_id = self._seek_counter.value, pulled.job_id
            lease.is_redelivered = pulled.redelivered
        lease.is_prefetched, lease.replies_in_ack = page.prefetched, pulled.reply_in_ack
        lease.requires_start_confirmation = pulled.confirm_start or (
            page.prefetched and page.is_late
        )
        return None if lease is held else lease

    async def _extend_leases(self) -> None:
        """Extend leases before half of their duration has passed."""
        while True:
            await asyncio.sleep(self._lease_s / 4)
            extended = self._extend_due()
            if extended:
                # A failed extension is retried in the next round. Iteration reports outages.
                await asyncio.wait(extended)

    def _extend_due(self) -> list[asyncio.Future[Effect]]:
        """Extend due leases. Separate from the loop, whose locals would keep leases referenced."""
        now_s = asyncio.get_running_loop().time()
        kept = [lease for lease in self._leases.values() if not lease.is_settled]
        if not any(lease.until_s - now_s < self._lease_s * 0.75 for lease in kept):
            return []
        # Include leases that are nearly due, so that they stay in one request.
        return [
            lease.extend(self._lease_s)
            for lease in kept
            if lease.until_s - now_s < self._lease_s * 0.9
        ]

    async def _release(self, leases: Sequence[Lease], **fields: object) -> None:
        """Nack ``leases`` and wait for all pending acknowledgements."""
        _nack_all(leases, **fields)
        await self._acks.flush(bounds.DRAIN_S_MAX)


def _nack_all(leases: Sequence[Lease], **fields: object) -> None:
    for lease in leases:
        # Ignore a failed nack: the message is redelivered when its lease expires.
        lease.settle("nack", **fields).add_done_callback(asyncio.Future.exception)
