"""The exceptions that decide what happens to a job after its task has raised them."""

from typing import Final

from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.stopping import JobStopped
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


class StepError(PermanentFailure):
    """A step was used wrongly, has exceeded a limit, or has a value that does not fit its type."""


class SignalTimeout(PermanentFailure, TimeoutError):
    """A wait has not received its signal in time."""


class ChildFailed(PermanentFailure):
    """A child job has ended without a result. ``index`` is its position among the calls."""

    def __init__(self, message: str, index: int = 0) -> None:
        super().__init__(message)
        self.index: Final = index


class JobSuspended(JobStopped):
    """Ends the run of a job that sleeps or waits. Do not catch it: the job continues in a later run."""
