"""The API of a running task: its job, and the exceptions that postpone or end it."""

from contextvars import ContextVar
from typing import Final

from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.lease import LeasedMessage
from sprawl.client.stopping import StopReason
from sprawl.limits import DELAY_S_MAX


class RetryAfter(Exception):
    """Raised by a task to run again after ``delay_s``. This uses no attempt."""

    def __init__(self, delay_s: Seconds) -> None:
        seconds = to_seconds(delay_s)
        if not isinstance(seconds, int | float) or not 0 <= seconds <= DELAY_S_MAX:
            raise ValueError(f"RetryAfter needs 0 to {DELAY_S_MAX} seconds, not {delay_s!r}")
        super().__init__(seconds)
        self.delay_s: Final = float(seconds)


class PermanentFailure(Exception):
    """Raised by a task to make its job a dead letter without further attempts."""


class RunningJob:
    """The job that a task is running, returned by ``current_job``.

    Attributes:
        task: The task's name.
        message: The leased message, with its headers and timestamp.
    """

    __slots__ = ("message", "task")

    def __init__(self, task: str, message: LeasedMessage) -> None:
        self.task: Final = task
        self.message: Final = message

    @property
    def id(self) -> str:
        """The id that ``enqueue`` has returned. It is the same in every attempt."""
        return self.message.idempotency_key or self.message.job_id

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self.message.attempt

    @property
    def key(self) -> str | None:
        """The tenant, if any."""
        key = self.message.key
        return None if key is None else key.decode(errors="surrogateescape")

    @property
    def is_stopping(self) -> bool:
        """Whether the task should stop. ``stop_reason`` says why."""
        return self.message.is_stopping

    @property
    def stop_reason(self) -> StopReason | None:
        """``cancelled``, ``lease_lost``, ``shutdown`` or ``timeout`` once the task should stop."""
        return self.message.stop_reason

    def raise_if_stopping(self) -> None:
        """End the task with ``JobStopped`` if it should stop. Returning would finish the job."""
        self.message.raise_if_stopping()

    def progress(self, value: object) -> None:
        """Report a JSON value of up to 1 KiB, which the job's status shows. This does not wait."""
        self.message.progress(value)


CURRENT_JOB: Final[ContextVar[RunningJob]] = ContextVar("sprawl.tasks.current_job")


def current_job() -> RunningJob:
    """Return the job that the calling task is running.

    Raises:
        RuntimeError: The function was called directly, and not as a job.
    """
    if (job := CURRENT_JOB.get(None)) is None:
        raise RuntimeError(
            "current_job() needs a running job; enqueue the task instead of calling it"
        )
    return job
