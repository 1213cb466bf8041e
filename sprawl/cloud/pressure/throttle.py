"""Limit the growth of the log by delaying publishes before they are appended.

The engine queues them (``native/core/src/edge/throttle.rs``), and this module sets the rate at which
they leave the queue. Other requests are never delayed.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from sprawl._native import Engine

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener

_INTERVAL_S: Final = 0.02
# A late timer grants at most this much time's bytes at once.
_BURST_S: Final = 0.1
# The share of the rate that publishers keep, however much the log grows by replication.
_PUBLISHER_SHARE_MIN: Final = 0.25


class PublishThrottle:
    """A rate limit on the growth of the log, shared by all publishers."""

    def __init__(self, engine: Engine, now_s: Callable[[], float] = time.monotonic) -> None:
        self.throttled_s = 0.0
        """The time for which at least one publish was delayed."""
        self._engine: Final = engine
        self._now_s: Final = now_s
        self._listener: Listener | None = None
        self._rate_limit: Callable[[], int] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._granted_s = 0.0
        self._granted_lsn = 0
        # Growth that the queue has not charged: replicated entries, and the overhead of the format.
        self._debt_bytes = 0.0

    @property
    def bytes_per_s(self) -> int:
        """The current limit, or 0 for none."""
        return 0 if self._rate_limit is None else self._rate_limit()

    def use(self, listener: Listener) -> None:
        """Set the listener whose delayed publishes are retried after each grant."""
        self._listener = listener

    def set_limit(self, bytes_per_s: Callable[[], int] | None) -> None:
        """Set the function that returns the current limit, or end the throttling with None."""
        previous, self._rate_limit = self._rate_limit, bytes_per_s
        if previous is None and bytes_per_s is not None:
            self._granted_s, self._granted_lsn = (
                self._now_s() - _INTERVAL_S,
                self._engine.head_lsn(),
            )
            self._debt_bytes = 0.0
            self.grant()

    def grant(self) -> None:
        """Admit the bytes that have become due. This repeats itself while there is a limit."""
        now_s, head_lsn, rate = self._now_s(), self._engine.head_lsn(), self.bytes_per_s
        elapsed_s, growth = now_s - self._granted_s, head_lsn - self._granted_lsn
        self._granted_s, self._granted_lsn = now_s, head_lsn
        # An admitted publish may reach the log only in the next interval, so the debt can be negative.
        debt = min(
            max(0, self._debt_bytes + growth) - self._engine.throttle.take_admitted_bytes(), rate
        )
        allowance = rate * min(elapsed_s, _BURST_S)
        repaid = min(max(0, debt), allowance * (1 - _PUBLISHER_SHARE_MIN))
        self._debt_bytes = debt - repaid
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_later(_INTERVAL_S, self.grant) if rate else None
        if self._engine.throttle.grant(int(allowance - repaid), rate):
            self.throttled_s += elapsed_s
            if self._listener is not None:
                loop.call_soon(self._listener.retry_leaderless)
