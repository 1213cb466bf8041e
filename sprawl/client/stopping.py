"""The reasons for which a running job is asked to stop."""

from typing import Literal

StopReason = Literal["cancelled", "lease_lost", "shutdown", "timeout"]
"""The job was cancelled, its lease has ended, its worker is shutting down, or ``timeout_s`` has passed."""


class JobStopped(BaseException):
    """Ends a handler that was asked to stop, without marking its job as done or as failed.

    Like ``asyncio.CancelledError``, it is not an ``Exception``, so ``except Exception`` lets it pass.
    """


def is_stop(error: BaseException | None) -> bool:
    """Return whether ``error`` is ``JobStopped``, also from the tasks of a group."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_stop, error.exceptions))
    return isinstance(error, JobStopped)
