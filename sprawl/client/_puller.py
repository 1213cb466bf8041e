"""Run the actions of a ``Scheduler`` on an event loop, for a worker or a Celery channel."""

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from sprawl.client._scheduler import Ack, Pull, Release, Scheduler, SourceState, Start, StopPoll
from sprawl.client.lease import LeasedMessage
from sprawl.client.outputs import PULL_OUTPUT_BYTES_MAX, PULL_OUTPUTS_MAX

# uvloop rounds a shorter delay down, and would spin until the deadline.
_TIMER_S_MIN: Final = 0.001


class PullResult(NamedTuple):
    """The response to a pull. ``Scheduler.complete`` describes the fields."""

    messages: list[LeasedMessage]
    received_count: int = 0
    hold_s: float = 0


class PullSource(ABC):
    """The requests of one subscription, and the delivery of its messages."""

    def __init__(self, state: SourceState[LeasedMessage]) -> None:
        self.state: Final = state

    @abstractmethod
    async def pull(self, pull: Pull[LeasedMessage], stop: asyncio.Future[None]) -> PullResult:
        """Send a pull with its acks. A long poll must end early once ``stop`` is done."""

    @abstractmethod
    def start(self, messages: list[LeasedMessage]) -> None:
        """Process messages. They must count against the free capacity when this returns."""

    @abstractmethod
    def ack(self, messages: list[LeasedMessage], *, is_repeat: bool) -> None:
        """Acknowledge messages. With ``is_repeat``, a failed pull may already have done so."""

    @abstractmethod
    def release(self, messages: list[LeasedMessage]) -> asyncio.Future[Any]:
        """Return messages without using an attempt. The result completes with the last request."""

    @abstractmethod
    def report_failure(self, error: BaseException) -> None:
        """Handle the error of a pull, which has closed this source."""

    @property
    def is_buffer_revoked(self) -> bool:
        """Whether the buffered messages may have lost their leases."""
        return False


class Puller:
    """Pulls messages for a consumer's free capacity. Its methods run on the event loop.

    Args:
        free_count: Returns the number of messages that can start now.
        is_strict: See ``Scheduler``.

    Attributes:
        tasks: The pending pulls. Cancelling one can leave messages leased until they expire.
    """

    def __init__(self, free_count: Callable[[], int], *, is_strict: bool = False) -> None:
        self.tasks: Final[set[asyncio.Task[None]]] = set()
        self._free_count = free_count
        self._scheduler: Scheduler[LeasedMessage] = Scheduler(is_strict=is_strict)
        # A closed source stays until its last pull has completed.
        self._sources: dict[SourceState[LeasedMessage], PullSource] = {}
        self._stops: dict[Pull[LeasedMessage], asyncio.Future[None]] = {}
        self._is_awake = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf

    def add(self, source: PullSource) -> None:
        """Start to pull from a source."""
        self._sources[source.state] = source
        self._scheduler.add(source.state)
        self.wake()

    def close(self, *sources: PullSource) -> None:
        """End the polls of some sources, or of all. Send their acks and release their buffers."""
        now_s = time.monotonic()
        for source in sources or self._sources.values():
            if not source.state.is_closed:
                self._scheduler.close(source.state, now_s)
        self._advance(now_s)

    def acknowledge(self, source: PullSource, message: LeasedMessage) -> bool:
        """Queue an ack for the next ``wake``. Return False if the caller has to send it."""
        state, lease = source.state, message.lease
        # A stale ack must be repeated at once, but a long poll reports it only when it ends.
        if state.is_closed or lease.until_s - asyncio.get_running_loop().time() < state.wait_s:
            return False
        if lease.output is not None and (
            len(lease.output) > PULL_OUTPUT_BYTES_MAX or len(state.acks) >= PULL_OUTPUTS_MAX
        ):
            return False
        state.acks.append(message)
        return True

    def release_buffer(self, source: PullSource) -> None:
        """Release a source's buffered messages."""
        self._scheduler.release_buffer(source.state, time.monotonic())
        self.wake()

    def wake(self) -> None:
        """Report a change, such as free capacity. Changes in one loop iteration share requests."""
        if not self._is_awake:
            self._is_awake = True
            asyncio.get_running_loop().call_soon(self._on_wake)

    def advance(self) -> None:
        """Act on a change immediately."""
        self._advance(time.monotonic())

    def _on_wake(self) -> None:
        self._is_awake = False
        self.advance()

    def _on_timer(self) -> None:
        self._timer, self._timer_s = None, math.inf
        self.advance()

    def _advance(self, now_s: float) -> None:
        scheduler, sources = self._scheduler, self._sources
        for state, source in sources.items():
            if state.buffer and source.is_buffer_revoked:
                scheduler.release_buffer(state, now_s)
        for action in scheduler.advance(self._free_count(), now_s):
            match action:
                case Start(state, messages):
                    sources[state].start(messages)
                case Pull():
                    self._begin(sources[action.source], action)
                case Ack(state, messages):
                    sources[state].ack(messages, is_repeat=False)
                case Release(state, messages):
                    released = sources[state].release(messages)
                    released.add_done_callback(partial(self._on_released, state))
                case StopPoll(pull):
                    self._stops[pull].set_result(None)
        for state in [one for one in sources if one.is_closed and not (one.pulls or one.polls)]:
            del sources[state]
        # A timer that fires early is harmless, and cheaper than a new one for each message.
        if scheduler.wake_s < self._timer_s:
            if self._timer is not None:
                self._timer.cancel()
            delay_s = max(scheduler.wake_s - now_s, _TIMER_S_MIN)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)
            self._timer_s = scheduler.wake_s

    def _begin(self, source: PullSource, pull: Pull[LeasedMessage]) -> None:
        loop = asyncio.get_running_loop()
        stop = self._stops[pull] = loop.create_future()
        task = loop.create_task(self._send(source, pull, stop), name="pull")
        self.tasks.add(task)
        task.add_done_callback(partial(self._on_pull_done, source, pull))

    async def _send(
        self, source: PullSource, pull: Pull[LeasedMessage], stop: asyncio.Future[None]
    ) -> None:
        result, now_s = await source.pull(pull, stop), time.monotonic()
        del self._stops[pull]
        self._scheduler.complete(pull, *result, now_s)
        self._advance(now_s)

    def _on_pull_done(
        self, source: PullSource, pull: Pull[LeasedMessage], task: asyncio.Task[None]
    ) -> None:
        self.tasks.discard(task)
        if self._stops.pop(pull, None) is not None:  # It has failed, or was cancelled.
            source.ack(pull.acks, is_repeat=True)
            self._scheduler.complete(pull, [], 0, 0, time.monotonic())
            self.close(source)
        if task.cancelled():
            source.report_failure(asyncio.CancelledError())
        elif (error := task.exception()) is not None:
            source.report_failure(error)

    def _on_released(self, state: SourceState[LeasedMessage], _: asyncio.Future[Any]) -> None:
        self._scheduler.confirm_release(state)
        self.wake()
