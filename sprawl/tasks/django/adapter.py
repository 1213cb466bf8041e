"""Run a Django task as a Sprawl task, with Django's context, signals and connection handling."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final, override

from django import db
from django.core.cache import close_caches
from django.tasks import Task as DjangoTask
from django.tasks import TaskContext, TaskResult, TaskResultStatus, signals
from django.utils import timezone
from django.utils.json import normalize_json

from sprawl.client._worker_name import default_worker_name
from sprawl.client.lease import LeasedMessage
from sprawl.client.outputs import find_output_problem
from sprawl.client.stopping import is_stop
from sprawl.errors import SprawlError
from sprawl.limits import REPLY_BYTES_MAX
from sprawl.tasks.app import App
from sprawl.tasks.context import RunningJob, current_job
from sprawl.tasks.django.errors import add_details, parse_error
from sprawl.tasks.django.results import (
    Invocation,
    Outcome,
    add_history,
    add_run,
    new_result,
    update,
)
from sprawl.tasks.exceptions import PermanentFailure, RetryAfter
from sprawl.tasks.signature import encode_losslessly
from sprawl.tasks.task import Task, TaskOptions

# A larger payload is not repeated in the result.
_KEPT_PAYLOAD_BYTES_MAX: Final = 16 * 1024


class InvalidResult(PermanentFailure, TypeError):
    """A task has returned a value that cannot be stored. It has done its work, so it is not retried."""


class TaskAdapter(Task[..., Any, Any]):
    """The Sprawl task for a Django task. Like a view under WSGI, it runs in a thread even if async."""

    def __init__(self, app: App, alias: str, declared: DjangoTask, options: TaskOptions) -> None:
        super().__init__(app, self._run, options)
        self.declared: Final = declared
        self._application = app
        self._alias = alias

    @override
    def describe_failure(self, message: LeasedMessage, error: BaseException) -> str:
        reason = super().describe_failure(message, error)
        return reason if message.lease.is_confidential else add_details(reason, error)

    def _run(
        self,
        args: list[Any],
        kwargs: dict[str, Any],
        priority: int = 0,
        run_after: datetime | None = None,
    ) -> Outcome:
        job, call = current_job(), Invocation(args, kwargs, priority, run_after)
        result = self._start_result(job, call)
        with self._fresh_connections():
            _send(signals.task_started, result)
            try:
                value = _call(result)
            except BaseException as error:
                is_returned = isinstance(error, RetryAfter) or is_stop(error)
                if not is_returned and self.is_final_failure(job.counted_attempt, error):
                    result.errors.append(parse_error(self.describe_failure(job.message, error)))
                    _finish(job, result, status=TaskResultStatus.FAILED)
                raise
            _finish(job, result, status=TaskResultStatus.SUCCESSFUL, _return_value=value)
        if _find_storage_problem(job.message.data, _KEPT_PAYLOAD_BYTES_MAX):
            call = Invocation(priority=priority, run_after=run_after)
        return Outcome(value, self.name, call)

    def _start_result(self, job: RunningJob, call: Invocation) -> TaskResult:
        message, broker = job.message, self.app.broker
        result = new_result(
            self.declared,
            call,
            backend=self._alias,
            queue=message.topic.partition(".")[2],
            job_id=job.id,
            enqueued=datetime.fromtimestamp(message.timestamp_ms / 1000, UTC),
        )
        if job.attempt > 1:
            with suppress(SprawlError):  # The task can run without its earlier errors.
                add_history(result, broker.call(broker.status(message.topic, job.id)).history)
        while result.attempts < job.attempt - 1:  # A record can be late.
            add_run(result, "", None)
        add_run(result, default_worker_name(), timezone.now())
        update(result, status=TaskResultStatus.RUNNING)
        return result

    @contextmanager
    def _fresh_connections(self) -> Iterator[None]:
        """Do what Django does around a request, except inside the transaction of a test."""
        if self._application.test_broker is not None:
            yield
            return
        db.reset_queries()
        db.close_old_connections()
        try:
            yield
        finally:
            db.close_old_connections()
            close_caches()


def _call(result: TaskResult) -> object:
    """Call the task's function, and return the JSON form of its result."""
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    # The function gets copies, which it may change.
    value = result.task.call(
        *context, *normalize_json(result.args), **normalize_json(result.kwargs)
    )
    try:
        encoded = bytes(encode_losslessly(value := normalize_json(value)))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidResult(f"the return value has no JSON form: {error}") from error
    if problem := _find_storage_problem(encoded, REPLY_BYTES_MAX - 2 * _KEPT_PAYLOAD_BYTES_MAX):
        raise InvalidResult(f"the return value cannot be stored: {problem}")
    return value


def _find_storage_problem(encoded: bytes, size_max: int) -> str | None:
    """Return why a JSON value cannot be part of an ``Outcome``, which adds two levels of nesting."""
    if len(encoded) > size_max:
        return f"it has {len(encoded)} bytes, and the limit is {size_max}"
    return find_output_problem(b"[[%b]]" % encoded)


def _finish(job: RunningJob, result: TaskResult, **fields: object) -> None:
    # After a timeout, a cancellation or a lost lease, the function does not decide the outcome.
    if job.stop_reason in (None, "shutdown"):
        update(result, finished_at=timezone.now(), **fields)
        _send(signals.task_finished, result)


def _send(signal: Any, result: TaskResult) -> None:
    """Send a signal. Django logs the error of a receiver, which must not repeat the task."""
    signal.send_robust(type(result.task.get_backend()), task_result=result)
