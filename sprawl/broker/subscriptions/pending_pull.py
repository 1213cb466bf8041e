"""Callback interface to ``Pulls.pull`` that avoids a task and a timer per request.

A pending pull waits in the subscription's queue, which hands it messages from memory directly.
Anything else, such as a disk read, a remote partition or a pause, runs ``Pulls.pull`` in a task.
Only subscriptions with explicit acks are supported.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Protocol, Self

from sprawl.broker.subscriptions.pull import Pulls
from sprawl.broker.subscriptions.pull_ids import PullKey
from sprawl.delivery.subscriptions.consumer import PulledBatch, PullOptions, PullProgress
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import SprawlError

_TIMEOUT_BUCKETS_PER_S: Final = 100
"""Pulls share timers, because a timer costs more than the rest of a pull and rarely fires."""


class Client(Protocol):
    """The connection that a pull arrived on."""

    @property
    def is_closing(self) -> bool:
        """Whether the client can no longer receive a response."""


class PullScheduler:
    """Provides the timers and tasks of pending pulls."""

    def __init__(
        self,
        pulls: Pulls,
        loop: asyncio.AbstractEventLoop,
        spawn: Callable[[str, Coroutine[Any, Any, None]], asyncio.Task[None]],
    ) -> None:
        self.pulls: Final = pulls
        self.loop: Final = loop
        self.spawn: Final = spawn
        self._timeout_buckets: dict[int, set[PendingPull]] = {}

    def timeout_bucket(self, deadline: float) -> set[PendingPull]:
        """Return the set of pulls that time out together, just after ``deadline`` (loop time)."""
        index = int(deadline * _TIMEOUT_BUCKETS_PER_S) + 1
        bucket = self._timeout_buckets.get(index)
        if bucket is None:
            bucket = self._timeout_buckets[index] = set()
            self.loop.call_at(index / _TIMEOUT_BUCKETS_PER_S, self._time_out_bucket, index)
        return bucket

    def _time_out_bucket(self, index: int) -> None:
        for pull in tuple(self._timeout_buckets.pop(index)):
            pull.time_out()


class PendingPull(ABC):
    """One pull request in progress. A protocol implements ``send`` and ``send_error``.

    At most one of the two is called, once. The object waits in the subscription's consumer queue
    (``Waiter``) and accepts messages directly from it (``Outlet``).

    A pull with a ``key`` leaves its batch in ``Pulls.ids``, also if its client has disconnected,
    and responds only once the leases are durable.
    """

    __slots__ = (
        "_client",
        "_deadline",
        "_has_acked",
        "_is_done",
        "_is_queued",
        "_is_silenced",
        "_key",
        "_live",
        "_progress",
        "_scheduler",
        "_task",
        "_timeout_bucket",
        "_wait_s",
        "pull_options",
    )

    def __init__(
        self,
        scheduler: PullScheduler,
        live: LiveSubscription,
        pull_options: PullOptions,
        wait_s: float,
        client: Client,
        key: PullKey | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._live = live
        self._wait_s = wait_s
        self._client = client
        self._deadline = 0.0
        self._timeout_bucket: set[PendingPull] | None = None
        self._has_acked = False
        self._is_queued = False
        self._is_done = False
        # Set once no response may be sent any more.
        self._is_silenced = False
        self._task: asyncio.Task[None] | None = None
        self._progress: PullProgress | None = None
        self._key = key
        self.pull_options: Final = pull_options
        if key is not None:
            scheduler.pulls.ids.running[key] = self

    @abstractmethod
    def send(self, batch: PulledBatch | None) -> None:
        """Send the leased messages to the client, or an empty response for None."""

    @abstractmethod
    def send_error(self, error: SprawlError) -> None:
        """Send an error response to the client."""

    def start(self, *, has_acked: bool = False) -> None:
        """Respond with the available messages or start waiting.

        ``has_acked`` means that the same request also acknowledged messages. A failure then
        produces an empty response, so that the client still gets the ack results.
        """
        if not self.is_open:
            # The client disconnected while its acks were being synced. Do not lease anything.
            self._finish()
            return
        self._has_acked = has_acked
        self._is_queued = True
        self._live.offer(self, waits=self._wait_s > 0)
        if self._is_done:
            return
        if self._wait_s <= 0 and self._is_queued:
            self._live.leave(self)
            self.deliver(None)
            return
        self._deadline = self._scheduler.loop.time() + self._wait_s
        self._timeout_bucket = self._scheduler.timeout_bucket(self._deadline)
        self._timeout_bucket.add(self)

    def cancel(self) -> None:
        """Abandon the pull without a response, after the client has disconnected."""
        self._is_silenced = True
        self._stop()

    def hand_over(self) -> Awaitable[None]:
        """End the pull for its repeat. The result completes once it can lease nothing more."""
        stopped: asyncio.Future[None] = self._scheduler.loop.create_future()
        self._stop()

        def on_stopped(_: object) -> None:
            if not stopped.cancelled():
                stopped.set_result(None)

        if self._is_done:
            self._send(None)
            stopped.set_result(None)
        else:
            assert self._task is not None, "only a request to a shard delays the stop"
            self._task.add_done_callback(on_stopped)
        return stopped

    def _stop(self) -> None:
        if self._is_done:
            return
        if self._progress is not None and self._progress.is_at_shards:
            # A shard may be leasing messages, which a repeat of the pull must get.
            self._progress.is_abandoned = True
            return
        self._finish()
        if self._task is not None:
            self._task.cancel()
        elif self._is_queued:
            self._is_queued = False
            self._live.leave(self)
        else:
            # This pull may have consumed a wakeup. Pass it to the next waiter.
            self._live.wake()

    def fail(self, error: SprawlError) -> None:
        """End the pull with ``error``, or with an empty batch if ack results must be reported."""
        if self._is_done:
            return
        if self._has_acked:
            self.deliver(None)
        else:
            self._finish()
            self._send_error(error)

    def time_out(self) -> None:
        """Send an empty response if still queued. A pull in a task handles its own timeout."""
        if self._is_queued:
            self._live.leave(self)
            self.deliver(None)

    @property
    def outlet(self) -> Self:
        """The receiver of messages that arrive while the pull is queued."""
        return self

    @property
    def is_open(self) -> bool:
        """Whether the pull can still accept messages."""
        return not self._is_done and not self._client.is_closing

    def deliver(self, given: PulledBatch | None) -> None:
        """Complete the pull with these messages."""
        self._finish()
        if given is None or self._key is None:
            self._send(given)
            return

        def on_committed(error: SprawlError | None) -> None:
            if error is None:
                self._send(given)
            else:
                self._send_error(error)

        pulls, live = self._scheduler.pulls, self._live
        pulls.ids.add(self._key, given, live.config.topics, self.pull_options.consumer)
        pulls.commit_leases(live, given, on_committed)

    def _send(self, batch: PulledBatch | None) -> None:
        if not self._is_silenced:
            self._is_silenced = True
            self.send(batch)

    def _send_error(self, error: SprawlError) -> None:
        if not self._is_silenced:
            self._is_silenced = True
            self.send_error(error)

    def set_result(self, has_turn: bool, /) -> None:
        """Wake the pull after it has left the subscription's queue of waiting consumers.

        If ``has_turn``, it tries to lease messages in a task. Otherwise it sends an empty response.
        """
        self._is_queued = False
        if not self._is_done:
            self._scheduler.loop.call_soon(self._resume, has_turn)

    def set_exception(self, error: SprawlError, /) -> None:
        """Handle removal from the queue because the subscription cannot deliver."""
        self._is_queued = False
        self._scheduler.loop.call_soon(self.fail, error)

    def _finish(self) -> None:
        if self._key is not None and not self._is_done:
            del self._scheduler.pulls.ids.running[self._key]
        self._is_done = True
        if self._timeout_bucket is not None:
            self._timeout_bucket.discard(self)

    def _resume(self, has_turn: bool) -> None:
        if self._is_done:
            return
        if has_turn:
            self._task = self._scheduler.spawn("edge.pull", self._pull())
        else:
            self.deliver(None)

    async def _pull(self) -> None:
        remaining_s = self._deadline - self._scheduler.loop.time()
        self._progress = None if self._key is None else PullProgress()
        try:
            batch = await self._scheduler.pulls.pull(
                self._live, self.pull_options, remaining_s, progress=self._progress
            )
        except SprawlError as error:
            self.fail(error)
        else:
            self.deliver(batch)
        finally:
            self._finish()
