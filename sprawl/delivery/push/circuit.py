"""A circuit breaker for the webhook of one subscription.

The circuit opens after ``PUSH_FAILURES_MAX`` consecutive failures or a ``Retry-After``. Nothing is
sent while it is open. After the pause it is half-open: a failure reopens it for twice as long, with
jitter and up to a limit. A success closes it, but never before the end of a ``Retry-After``.

Each subscription has its own breaker, because hosted services put many customers on one host.
"""

from random import Random
from typing import Literal

from sprawl.limits import PUSH_FAILURES_MAX, PUSH_PAUSE_S_MAX, PUSH_PAUSE_S_MIN
from sprawl.system.clock import SECOND_NS

State = Literal["closed", "open", "half-open"]


class Circuit:
    """The circuit breaker of one subscription. It starts closed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._open_until_ns = 0
        self._retry_after_until_ns = 0
        self._pauses_count = 0
        self.failures = 0
        """Number of failures since the last success."""
        self.cause = ""
        """Cause of the last failure; empty after a success."""

    @property
    def is_closed(self) -> bool:
        """Whether requests may be sent without restriction."""
        return not self._open_until_ns

    @property
    def retry_after_until_ns(self) -> int:
        """The end of the latest ``Retry-After``, or 0."""
        return self._retry_after_until_ns

    def state(self, now_ns: int) -> State:
        """Return the state at ``now_ns``."""
        if self.is_closed:
            return "closed"
        return "open" if self.wait_s(now_ns) > 0 else "half-open"

    def wait_s(self, now_ns: int) -> float:
        """Return the seconds until the next request is allowed; 0 if it is allowed now."""
        return max(0, self._open_until_ns - now_ns) / SECOND_NS

    def succeed(self, now_ns: int) -> None:
        """Record a success, which closes the circuit unless a ``Retry-After`` is in force."""
        self.failures = self._pauses_count = 0
        if now_ns >= self._retry_after_until_ns:
            self._open_until_ns = 0
            self.cause = ""

    def end_pause(self, now_ns: int) -> None:
        """Allow a probe now, even during a ``Retry-After``."""
        self._retry_after_until_ns = 0
        self._open_until_ns = min(self._open_until_ns, now_ns)

    def fail(self, cause: str, now_ns: int, retry_after_s: float | None = None) -> None:
        """Record a failure. ``retry_after_s`` opens the circuit for at least that long."""
        self.cause = cause
        # If the circuit is open, the request was already in flight and does not add to the backoff.
        was_open = self.wait_s(now_ns) > 0
        if retry_after_s is not None or not was_open:
            self.failures += 1
        must_pause = (
            retry_after_s is not None or not self.is_closed or self.failures >= PUSH_FAILURES_MAX
        )
        if must_pause and not was_open:
            pause_s = min(PUSH_PAUSE_S_MIN * 2 ** min(self._pauses_count, 30), PUSH_PAUSE_S_MAX)
            self._pauses_count += 1
            self._open_until_ns = now_ns + int(add_jitter(pause_s, self._rng) * SECOND_NS)
        if retry_after_s is not None:
            until_ns = now_ns + int(retry_after_s * SECOND_NS)
            self._retry_after_until_ns = max(self._retry_after_until_ns, until_ns)
            self._open_until_ns = max(self._open_until_ns, until_ns)


def add_jitter(seconds: float, rng: Random) -> float:
    """Add up to 25% random jitter to a delay, so that retries do not synchronize."""
    return seconds * (1 + rng.random() / 4)
