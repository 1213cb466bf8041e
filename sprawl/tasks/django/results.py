"""Build a ``TaskResult`` from a job's status."""

import itertools
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

import msgspec
from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.utils import timezone

from sprawl.client.explain import Attempt
from sprawl.client.job_status import JobStatus
from sprawl.tasks.django.errors import parse_error

_STATES: Final = {
    "waiting": TaskResultStatus.READY,
    "delayed": TaskResultStatus.READY,
    "blocked": TaskResultStatus.READY,
    "leased": TaskResultStatus.RUNNING,
    "acknowledged": TaskResultStatus.SUCCESSFUL,
}


class Invocation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The payload of a job. ``priority`` is Django's."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    priority: int = 0
    run_after: datetime | None = None


class Outcome(msgspec.Struct, frozen=True):
    """The stored result of a job. It repeats the call, which the queue removes with the ack."""

    value: Any
    task: str
    invocation: Invocation


def new_result(
    declared: Task, call: Invocation, *, backend: str, queue: str, job_id: str, enqueued: datetime
) -> TaskResult:
    """Return the result of a job that has not started."""
    run_after = call.run_after and to_project_time(call.run_after)
    return TaskResult(
        task=declared.using(
            backend=backend, queue_name=queue, priority=call.priority, run_after=run_after
        ),
        id=job_id,
        status=TaskResultStatus.READY,
        enqueued_at=to_project_time(enqueued),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call.args,
        kwargs=call.kwargs,
        backend=backend,
        errors=[],
        worker_ids=[],
    )


def update(result: TaskResult, **fields: object) -> None:
    """Set fields of a result, which is frozen for applications."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def add_run(result: TaskResult, worker: str, started: datetime | None) -> None:
    """Count one more attempt."""
    result.worker_ids.append(worker)
    if started is not None:
        started = to_project_time(started)
        update(result, started_at=result.started_at or started, last_attempted_at=started)


def add_history(result: TaskResult, history: Sequence[Attempt]) -> None:
    """Add the attempts that have ended, and their errors."""
    for record, following in itertools.zip_longest(history, history[1:]):
        is_acked_late = (
            record.outcome == "expired"
            and following is not None
            and (following.outcome, following.attempt) == ("acknowledged", record.attempt)
        )
        if is_acked_late or record.outcome == "dead":
            continue
        if record.error or record.outcome != "acknowledged":
            default = "the job was cancelled" if record.outcome == "cancelled" else "lease expired"
            result.errors.append(parse_error(record.error or default))
        has_run = record.outcome != "cancelled" or record.started is not None
        if has_run and not (record.error or "").startswith("AttemptsExhausted: "):
            add_run(result, record.worker or "", _parse_time(record.started))


def add_status(result: TaskResult, status: JobStatus) -> None:
    """Set the state, times and errors. The caller adds the return value."""
    add_history(result, status.history)
    state = _STATES.get(status.state, TaskResultStatus.FAILED)
    if state == TaskResultStatus.FAILED and not status.final:
        state = TaskResultStatus.RUNNING  # Its end is not stored yet.
    if status.state == "leased":
        add_run(result, "", _parse_time(status.leased_at))
    if state == TaskResultStatus.FAILED and not result.errors:
        result.errors.append(parse_error(status.error or status.reason))
    if status.final and status.history:
        update(
            result, finished_at=to_project_time(datetime.fromisoformat(status.history[-1].ended))
        )
    update(result, status=state)


def to_project_time(time: datetime) -> datetime:
    """Make a time naive and local if the project's times are, and otherwise leave it."""
    is_converted = not settings.USE_TZ and timezone.is_aware(time)
    return timezone.make_naive(time, timezone.get_default_timezone()) if is_converted else time


def _parse_time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
