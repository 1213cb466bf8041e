"""The retry policy: exponential backoff with jitter, and ``Retry-After`` as a minimum."""

import random
from collections.abc import Callable
from dataclasses import dataclass

from sprawl.client import bounds
from sprawl.errors import SprawlError


@dataclass(frozen=True, slots=True)
class Retry:
    """Retry limits for one call. Each of the ``tries_max`` attempts may try every node.

    ``on_retry`` is called with the error and the number of attempts before each retry.
    """

    tries_max: int = bounds.TRIES_MAX
    timeout_s: float = bounds.CALL_TIMEOUT_S
    backoff_ms: int = bounds.BACKOFF_MS
    backoff_ms_max: int = bounds.BACKOFF_MS_MAX
    on_retry: Callable[[SprawlError, int], None] | None = None

    def wait_s(self, tries: int, error: SprawlError, rng: random.Random) -> float:
        """Return the backoff after ``tries`` failed attempts, the last of which raised ``error``."""
        ceiling_ms = min(self.backoff_ms_max, self.backoff_ms << min(tries - 1, 20))
        wait_s = rng.uniform(ceiling_ms / 2, ceiling_ms) / 1000
        return max(wait_s, float(error.retry_after_s or 0))
