"""Connect the ``UploadPlanner`` state machine to the clock and to the upload loop."""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl.cloud.plan.planner import Effect, Event, Result, Tick, UploadPlanner
from sprawl.system.clock import SECOND_NS

POLL_INTERVAL_S: Final = 1.0
"""Longest sleep of the cloud tier's upload and retry loops."""


class Scheduler:
    """Passes timestamped events to ``UploadPlanner`` and wakes the upload loop."""

    def __init__(self, planner: UploadPlanner, now_ns: Callable[[], int]) -> None:
        self.planner: Final = planner
        self._now_ns: Final = now_ns
        self._wakeup: Final = asyncio.Event()

    def report(self, event: Event) -> None:
        """Pass an event to the upload planner without waking the upload loop."""
        self.planner.receive(event, self._now_ns())

    def notify(self, event: Event) -> None:
        """Pass an event to the upload planner and wake the upload loop."""
        self.report(event)
        self._wakeup.set()

    def complete(self, effect: Effect, result: Result) -> None:
        """Pass an effect's result to the upload planner and wake the upload loop."""
        self.planner.complete(effect, result, self._now_ns())
        self._wakeup.set()

    async def wait(self) -> None:
        """Sleep until ``notify``, the upload planner's deadline or the next poll, then tick it."""
        wait_s = (self.planner.wakes_ns(self._now_ns()) - self._now_ns()) / SECOND_NS
        await wait_and_clear(self._wakeup, max(0.01, min(wait_s, POLL_INTERVAL_S)))
        self.report(Tick())


async def wait_and_clear(event: asyncio.Event, timeout_s: float) -> None:
    """Wait for an event and clear it. Return without an error on timeout."""
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        return
    event.clear()
