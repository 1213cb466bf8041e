"""Run one attempt of a task. Workers and the test harness share this logic."""

import inspect
from collections.abc import Awaitable, Mapping
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final, NamedTuple

from sprawl.client.lease import LeasedMessage, reason_of
from sprawl.client.outputs import UnencodableResult
from sprawl.tasks.context import CURRENT_JOB, RetryAfter, RunningJob
from sprawl.tasks.schedules import schedule_of
from sprawl.tasks.signature import InvalidArguments, encode_losslessly
from sprawl.tasks.submission import TASK_HEADER
from sprawl.tasks.task import AnyTask

UNKNOWN_TASK_DELAY_S: Final = 5.0
_RAW_TASK_HEADER: Final = TASK_HEADER.encode()


class Postponed(NamedTuple):
    """The outcome that returns a job to its queue without using an attempt."""

    delay_s: float
    reason: str


class Rejected(NamedTuple):
    """The outcome that makes a job a dead letter without running it."""

    reason: str


class Attempt:
    """A job with decoded arguments.

    ``run`` and ``run_async`` return the function's result or ``Postponed``. Any exception from them
    fails the attempt.
    """

    __slots__ = ("_arguments", "job", "task")

    def __init__(self, task: AnyTask, message: LeasedMessage, arguments: dict[str, Any]) -> None:
        self.task: Final = task
        self.job: Final = RunningJob(task.name, message)
        self._arguments = arguments

    def run(self) -> object:
        """Call a plain function in this thread. The result is awaitable if the function's is."""
        token = CURRENT_JOB.set(self.job)
        try:
            result = self.task.function(**self._arguments)
        except RetryAfter as request:
            return _postpone(request)
        finally:
            CURRENT_JOB.reset(token)
        # A decorator can hide a coroutine function, whose work has not started yet.
        if result is not None and inspect.isawaitable(result):
            return self._finish(result)
        return _as_json(result)

    def run_async(self) -> Awaitable[object]:
        """Call an ``async`` function."""
        return self._finish(self.task.function(**self._arguments))

    async def _finish(self, work: Awaitable[object]) -> object:
        token = CURRENT_JOB.set(self.job)
        try:
            return _as_json(await work)
        except RetryAfter as request:
            return _postpone(request)
        except ExceptionGroup as group:  # From the tasks of an asyncio.TaskGroup.
            requests = [one for one in group.exceptions if isinstance(one, RetryAfter)]
            if len(requests) < len(group.exceptions):
                raise
            return max(map(_postpone, requests))
        finally:
            CURRENT_JOB.reset(token)


def task_name_of(message: LeasedMessage) -> str | None:
    """Return the name of the task that a message calls, if any."""
    for name, value in message.raw_headers:
        if name == _RAW_TASK_HEADER:
            return value.decode(errors="replace")
    return None


def prepare_attempt(
    tasks: Mapping[str, AnyTask], message: LeasedMessage
) -> Attempt | Postponed | Rejected:
    """Return the attempt for a delivery, or the outcome of a job that must not run."""
    if (name := task_name_of(message)) is None:
        return Rejected(f"NotATask: the message has no header {TASK_HEADER}")
    if (task := tasks.get(name)) is None:
        return Postponed(UNKNOWN_TASK_DELAY_S, f"unknown task: {name}")
    if task.recurrence is None and (schedule := schedule_of(message)) is not None:
        return Postponed(UNKNOWN_TASK_DELAY_S, f"unknown schedule: {schedule}")
    if task.is_last_attempt(message.attempt - 1):
        return Rejected(
            f"AttemptsExhausted: all {task.max_attempts} attempts were used; "
            "the worker of the last one has probably crashed"
        )
    try:
        return Attempt(task, message, task.signature.decode_arguments(message.data))
    except InvalidArguments as error:
        return Rejected(message.lease.reason_for(error))


def _postpone(request: RetryAfter) -> Postponed:
    return Postponed(request.delay_s, reason_of(request))


def _as_json(result: object) -> object:
    """Encode a result like an argument."""
    if result is None:
        return None
    if isinstance(result, GeneratorType | AsyncGeneratorType):  # Its work has not started.
        raise TypeError("a task must not return a generator")
    try:
        return encode_losslessly(result)
    except (TypeError, ValueError, RecursionError) as error:
        return UnencodableResult(error)
