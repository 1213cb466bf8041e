"""Exit statuses of ``sprawlctl``. Scripts rely on them, so they must not change."""

from typing import Final

from sprawl.errors import NotAllowed, NotFound, SprawlError, Timeout

OK: Final = 0
FAILED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
NOT_ALLOWED: Final = 4
TIMED_OUT: Final = 5
INTERRUPTED: Final = 130


class CommandExit(Exception):
    """Exit with ``status``. The command has already reported any error."""

    def __init__(self, status: int) -> None:
        super().__init__(status)
        self.status = status


def status_of(error: SprawlError) -> int:
    """Return the exit status for ``error``."""
    if isinstance(error, NotFound):
        return NOT_FOUND
    if isinstance(error, NotAllowed):
        return NOT_ALLOWED
    return TIMED_OUT if isinstance(error, Timeout) else FAILED
