"""Track whether the cloud tier is degraded, and log each change once."""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.errors import SprawlError

_log: Final = logging.getLogger("sprawl.log")


class Health:
    """The cloud tier's current error, or None while it is healthy.

    Failures are ignored while ``is_suppressed`` returns True: during shutdown and while fenced.
    """

    def __init__(self, is_suppressed: Callable[[], bool]) -> None:
        self._is_suppressed: Final = is_suppressed
        self._last_logged_error = ""
        self.error: str | None = None

    def fail(self, reason: str) -> None:
        """Mark the tier as degraded."""
        if self._is_suppressed():
            return
        if reason != self.error:
            _log.warning("the cloud tier is degraded: %s", reason)
        self.error = reason

    def recover(self) -> None:
        """Mark the tier as healthy."""
        if self.error is not None:
            _log.warning("the cloud tier works again")
        self.error = None

    async def attempt(self, work: Awaitable[None]) -> None:
        """Await work that the caller will retry. Log a new failure without degrading the tier."""
        try:
            await work
        except SprawlError as error:
            if error.detail != self._last_logged_error:
                _log.info("cloud upload is delayed: %s", error.detail)
            self._last_logged_error = error.detail
