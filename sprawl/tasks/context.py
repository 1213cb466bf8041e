"""The job that a running task can use."""

from contextvars import ContextVar
from typing import Final

from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.client.lease import LeasedMessage
from sprawl.client.stopping import StopReason
from sprawl.tasks.steps.api import Steps
from sprawl.tasks.steps.protocol import StepBroker


class RunningJob(Steps):
    """The job that a task is running, returned by ``current_job``.

    An ``async`` task awaits the methods for steps, and a plain one calls them on ``blocking``. Both
    call ``write`` and read ``step_key`` directly. A cancelled ``async`` task also gets
    ``CancelledError``.

    Attributes:
        task: The task's name.
        message: The leased message, with its headers and timestamp.
    """

    __slots__ = ("task",)

    def __init__(self, task: str, message: LeasedMessage, broker: StepBroker) -> None:
        super().__init__(message, broker)
        self.task: Final = task

    @property
    def id(self) -> str:
        """The id that ``enqueue`` has returned. It is the same in every attempt."""
        message = self.message
        return message.idempotency_key or message.headers.get(JOB_ID_HEADER) or message.job_id

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self.message.attempt

    @property
    def counted_attempt(self) -> int:
        """The number that ``max_attempts`` limits. A new step makes it 1 again."""
        return self.attempt if self.started_run is None else self.started_run.attempt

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

    It uses a context variable, so it also works in the task's asyncio tasks and in
    ``asyncio.to_thread``.

    Raises:
        RuntimeError: The function was called directly, and not as a job.
    """
    if (job := CURRENT_JOB.get(None)) is None:
        raise RuntimeError(
            "current_job() needs a running job; enqueue the task instead of calling it"
        )
    return job
