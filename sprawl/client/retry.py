"""The retry policy: exponential backoff with jitter, and ``Retry-After`` as a minimum."""

import math
import random
import sys
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

from sprawl.client import bounds
from sprawl.errors import SprawlError

DEFAULT_TRIES_MAX: Final = ContextVar("default_tries_max", default=sys.maxsize)
"""The attempt limit of a client that is created in this context without its own."""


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

    def wait_s(
        self, tries: int, error: SprawlError, rng: random.Random, left_s: float = math.inf
    ) -> float:
        """Return the backoff after ``tries`` failed attempts, the last of which raised ``error``.

        It is shortened to allow a last attempt within the ``left_s`` that remain until the deadline.
        """
        ceiling_ms = min(self.backoff_ms_max, self.backoff_ms << min(tries - 1, 20))
        wait_s = rng.uniform(ceiling_ms / 2, ceiling_ms) / 1000
        if left_s > bounds.LAST_ATTEMPT_S + self.backoff_ms / 1000:
            wait_s = min(wait_s, left_s - bounds.LAST_ATTEMPT_S)
        return max(wait_s, float(error.retry_after_s or 0))
