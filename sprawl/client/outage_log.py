"""Report a long retry loop, so that a waiting consumer does not look idle."""

import logging
import time
from typing import Final

from sprawl.errors import SprawlError

_log: Final = logging.getLogger(__name__)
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
