"""Retry through an outage and report it, so that a waiting consumer does not look idle."""

import math
import sys
import time
from dataclasses import replace
from typing import Final

from sprawl.client._logging import get_logger
from sprawl.client.retry import Retry
from sprawl.errors import InvalidRequest, SprawlError

_log: Final = get_logger(__name__)
_INTERVAL_S: Final = 10.0


class OutageLog:
    """Logs the retries of one consumer's requests, at most every ten seconds."""

    def __init__(self, subscription: str, kind: str = "Subscription") -> None:
        self._consumer = f"{kind} {subscription}"
        self._next_s = 0.0

    def record_retry(self, error: SprawlError, tries: int) -> None:
        """Log a failure after ``tries`` attempts. A single one is routine, as in a failover."""
        if tries > 1 and (now_s := time.monotonic()) >= self._next_s:
            self._next_s = now_s + _INTERVAL_S
            _log.warning("%s: waiting for the broker: %s", self._consumer, error.detail)


def retry_during_outage(retry: Retry, subscription: str, timeout_s: float | None = None) -> Retry:
    """Return the retry limits of a consumer that waits for ``timeout_s``, or indefinitely."""
    if timeout_s is not None and not timeout_s > 0:
        detail = f"outage_timeout_s must be positive, or None to wait indefinitely, not {timeout_s}"
        raise InvalidRequest(detail, code="invalid_parameter")
    return replace(
        retry,
        tries_max=sys.maxsize,
        timeout_s=timeout_s or math.inf,
        on_retry=OutageLog(subscription).record_retry,
    )
