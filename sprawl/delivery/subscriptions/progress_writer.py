"""Batch progress writes: one record per changed partition per event loop iteration."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from sprawl._native import write_progress
from sprawl.delivery.subscriptions.live import (
    LiveSubscription,
)
from sprawl.errors import (
    SprawlError,
)

_log: Final = logging.getLogger("sprawl.delivery")


class ProgressWriter:
    """Appends subscription progress to the log. ``find`` looks up a loaded subscription by id."""

    def __init__(
        self, find: Callable[[int], LiveSubscription | None], now_ns: Callable[[], int]
    ) -> None:
        self._find_subscription: Final = find
        self._now_ns: Final = now_ns
        self._dirty_subscriptions: set[LiveSubscription] = set()
        # Those among them whose new and extended leases must be written too.
        self._leasing_subscriptions: set[LiveSubscription] = set()
        self._pending_write: asyncio.Future[None] | None = None

    def write_soon(
        self, live: LiveSubscription, *, with_leases: bool = False
    ) -> asyncio.Future[None]:
        """Schedule a progress write. ``with_leases`` includes partitions that have only leased.

        Returns a future shared by all writes in this loop iteration.
        """
        self._dirty_subscriptions.add(live)
        if with_leases:
            self._leasing_subscriptions.add(live)
        if self._pending_write is None:
            loop = asyncio.get_running_loop()
            self._pending_write = loop.create_future()
            loop.call_soon(self.flush)
        return self._pending_write

    async def wait_until_appended(self, live: LiveSubscription) -> None:
        """Wait until a subscription's acks so far are appended to the log, but not yet durable."""
        await asyncio.shield(self.write_soon(live))

    def flush(self) -> None:
        """Append the scheduled progress now, and pass the result to its waiters."""
        settled, self._dirty_subscriptions = self._dirty_subscriptions, set()
        leasing, self._leasing_subscriptions = self._leasing_subscriptions, set()
        written, self._pending_write = self._pending_write, None
        if written is None:
            return
        # Skip subscriptions that were deleted, or replaced and therefore already written.
        there = [live for live in settled if self._find_subscription(live.number) is live]
        try:
            if leasing:
                write_progress(
                    [live.native for live in there if live in leasing], True, self._now_ns()
                )
            write_progress([live.native for live in there], False, self._now_ns())
        except SprawlError as error:
            written.set_exception(error)
            # Mark the exception as retrieved in case there is no waiter.
            written.exception()
        else:
            written.set_result(None)

    def write_all(self, lives: Iterable[LiveSubscription]) -> None:
        """Append all unwritten progress for the next leader or start. A failure is only logged."""
        try:
            write_progress([live.native for live in lives], True, self._now_ns())
        except SprawlError as error:
            _log.warning(
                "Could not persist subscription progress; recent messages may be redelivered: %s",
                error,
            )
