"""The body of a report about the failures of tasks."""

from typing import TypedDict

from sprawl.common.api_types import Count, Time


class FailureTotals(TypedDict):
    """Attempts that `failed` with a nack or a term or whose lease `expired`, and jobs that are `dead`."""

    failed: Count
    expired: Count
    dead: Count
    last_at: Time


class ErrorGroup(FailureTotals):
    """Errors that differ only in ids and numbers. `error` and `job_id` are those of the latest one."""

    error: str | None
    job_id: str


class FailedTask(FailureTotals):
    """A task of one subscription, with its most frequent errors. Its totals include the other errors."""

    subscription: str
    task: str
    errors: list[ErrorGroup]


class TaskFailures(TypedDict):
    """The tasks with the most failed attempts. Unless it is `complete`, `gaps` says what may be missing."""

    since: Time
    tasks: list[FailedTask]
    omitted_tasks: Count
    complete: bool
    gaps: list[str]
