"""Decide how many messages a worker leases before it has the capacity to start them.

A worker that pulled only for free handlers would idle for a round trip per job. It therefore keeps
a window of messages, which one background pull refills. ``clients/js/src/prefetch.ts`` has the same
rules:

- The round trip is that of the fastest recent pull, so that a stall does not enlarge the window.
- The window covers at most half a second of work, which bounds the wait of a prefetched job. It
  opens gradually, because a few quick jobs are no estimate.
- The buffer is released after ``hold_s``, because the handlers have become slow. That is also
  checked before each start, because a blocked process may have lost its leases.
- A stale ack releases the buffer too, because a seek may have revoked its leases.
- The worker reloads the subscription's settings regularly, because an edit can forbid prefetching.
"""

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from sprawl.client.lease import LeasedMessage
from sprawl.client.subscriptions import SubscriptionConfig

_ROUND_TRIPS: Final = 3
_HORIZON_S_MAX: Final = 0.5
_HOLD_S_MIN: Final = 0.25
_UNCHECKED_S_MIN: Final = 0.05
_PULL_SAMPLES: Final = 8
_JOB_SAMPLES: Final = 16
_DEFAULT_MAX_IN_FLIGHT: Final = 1_000
_PRIORITY_HEADER: Final = b"sprawl-priority"


class PrefetchWindow:
    """Estimates the jobs of one subscription that a worker finishes in three round trips.

    Attributes:
        share: The fraction of the worker's capacity that the subscription can expect. It is less
            than 1 while the subscription takes turns with a higher priority.
    """

    def __init__(self, config: SubscriptionConfig, concurrency: int, size_max: int) -> None:
        self.share = 1.0
        self._size_max = size_max
        self._concurrency = concurrency
        self._lease_s = config.lease_s
        self._pulls_s: deque[float] = deque(maxlen=_PULL_SAMPLES)
        self._horizon_s = 0.0
        self._job_s = 0.0
        # Grows by one with each finished job, as in TCP slow start.
        self._limit = -_JOB_SAMPLES
        self.apply_config(config)

    def apply_config(self, config: SubscriptionConfig) -> None:
        """Apply the subscription's current limits. Prefetching stays off once they forbid it."""
        self._is_fair = config.fair
        if not _allows_prefetch(config):
            self._turn_off()

    def record_messages(self, messages: Iterable[LeasedMessage]) -> None:
        """Turn prefetching off once fair delivery has keys or priorities to choose between."""
        # It divides leases between keys, so each lease must then be a running handler.
        if self._is_fair and self._size_max and any(map(_has_key_or_priority, messages)):
            self._turn_off()

    def _turn_off(self) -> None:
        self._size_max = 0
        self.reset()

    @property
    def size(self) -> int:
        """The number of messages to keep buffered or requested."""
        wanted = int(self._concurrency * self._horizon_s / max(self._job_s, 1e-6))
        # The slow-start limit grows only with this subscription's jobs, so the share does not apply.
        return max(min(math.ceil(min(wanted, self._size_max) * self.share), self._limit), 0)

    def hold_s(self, pull_s: float) -> float:
        """Return how long the messages of a pull that took ``pull_s`` may wait for a handler."""
        # If the process was blocked during the pull, their leases may have expired already.
        return min(max(2 * self._horizon_s, _HOLD_S_MIN), self._lease_s / 2 - pull_s)

    @property
    def unchecked_s(self) -> float:
        """The wait after which a message starts only once a node has checked for its cancellation."""
        return max(2 * self._horizon_s, _UNCHECKED_S_MIN)

    def record_job(self, duration_s: float) -> None:
        """Record the time for which a job used the worker's capacity."""
        self._job_s += (duration_s - self._job_s) / (_JOB_SAMPLES if self._job_s else 1)
        if self._limit < self._size_max:
            self._limit += 1

    def record_round_trip(self, duration_s: float) -> None:
        """Record the duration of a pull that did not wait."""
        self._pulls_s.append(duration_s)
        self._horizon_s = min(_ROUND_TRIPS * min(self._pulls_s), _HORIZON_S_MAX)

    def record_short_response(self, received_count: int) -> None:
        """Shrink the window after a pull that was not full, because other workers may be idle."""
        self._limit = min(self._limit, received_count // 2)

    def reset(self) -> None:
        """Stop prefetching until enough jobs have finished for a new estimate."""
        self._limit = -_JOB_SAMPLES


def rate_interval_s(config: SubscriptionConfig, messages: Iterable[LeasedMessage]) -> float:
    """Return the time for which the rate limits can delay these messages after a release, or 0."""
    interval_s = 1 / config.max_rate if config.max_rate else 0
    if config.max_rate_per_key and any(message.key for message in messages):
        return max(interval_s, 1 / config.max_rate_per_key)
    return interval_s


def _has_key_or_priority(message: LeasedMessage) -> bool:
    return bool(message.key) or _PRIORITY_HEADER in dict(message.raw_headers)


def _allows_prefetch(config: SubscriptionConfig) -> bool:
    # A buffered message counts against these limits.
    return not (
        config.max_rate
        or config.max_in_flight_per_key
        or config.max_in_flight < _DEFAULT_MAX_IN_FLIGHT
    )
