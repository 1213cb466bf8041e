"""A circuit breaker for webhook origins.

The circuit opens after ``PUSH_FAILURES_MAX`` consecutive failures or a ``Retry-After``. Nothing is
sent while it is open. After the pause it is half-open: a failure reopens it for twice as long, with
jitter and up to a limit. Any success closes it.
"""

from random import Random
from typing import Literal

from sprawl.clock import SECOND_NS
from sprawl.limits import PUSH_FAILURES_MAX, PUSH_PAUSE_S_MAX, PUSH_PAUSE_S_MIN

State = Literal["closed", "open", "half-open"]


class Circuit:
    """The circuit breaker of one webhook origin (scheme, host and port). It starts closed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._open_until_ns = 0
        self.failures = 0
        """Number of failures since the last success."""
        self.cause = ""
        """Cause of the last failure; empty after a success."""

    @property
    def is_closed(self) -> bool:
        """Whether requests may be sent without restriction."""
        return not self._open_until_ns

    def state(self, now_ns: int) -> State:
        """Return the state at ``now_ns``."""
        if self.is_closed:
            return "closed"
        return "open" if self.wait_s(now_ns) > 0 else "half-open"

    def wait_s(self, now_ns: int) -> float:
        """Return the seconds until the next request is allowed; 0 if it is allowed now."""
        return max(0, self._open_until_ns - now_ns) / SECOND_NS

    def succeed(self) -> None:
        """Record a success and close the circuit."""
        self._open_until_ns = self.failures = 0
        self.cause = ""

    def fail(self, cause: str, now_ns: int, retry_after_s: float | None = None) -> None:
        """Record a failure. ``retry_after_s`` opens the circuit for at least that long."""
        self.cause = cause
        if retry_after_s is not None:
            self.failures += 1
            self._open_until_ns = max(self._open_until_ns, now_ns + int(retry_after_s * SECOND_NS))
            return
        if self.wait_s(now_ns) > 0:
            # The request was already in flight when the circuit opened.
            return
        self.failures += 1
        if self.failures >= PUSH_FAILURES_MAX:
            doubled = min(self.failures - PUSH_FAILURES_MAX, 30)
            pause_s = min(PUSH_PAUSE_S_MIN * 2**doubled, PUSH_PAUSE_S_MAX)
            self._open_until_ns = now_ns + int(add_jitter(pause_s, self._rng) * SECOND_NS)


def add_jitter(seconds: float, rng: Random) -> float:
    """Add up to 25% random jitter to a delay, so that retries do not synchronize."""
    return seconds * (1 + rng.random() / 4)
