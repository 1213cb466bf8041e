"""Run one attempt of a task. Workers and the test harness share this logic."""

import asyncio
import inspect
import math
import time
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final, NamedTuple

from sprawl.client._logging import get_logger
from sprawl.client.job_ids import TASK_HEADER
from sprawl.client.lease import LeasedMessage, reason_of
from sprawl.client.outputs import UnencodableResult
from sprawl.client.stopping import JobStopped, is_stop
from sprawl.errors import NotAvailable, NotFound, SprawlError
from sprawl.tasks.context import CURRENT_JOB, RunningJob
from sprawl.tasks.exceptions import RetryAfter, StepError
from sprawl.tasks.schedules import schedule_of
from sprawl.tasks.signature import InvalidArguments, encode_losslessly
from sprawl.tasks.steps.children import RESUME_TASK, notify_parent, parent_of
from sprawl.tasks.steps.protocol import StepBroker
from sprawl.tasks.steps.run import discard_earlier_output
from sprawl.tasks.task import AnyTask

_log: Final = get_logger("sprawl.tasks")

UNKNOWN_TASK_DELAY_S: Final = 5.0
_RAW_TASK_HEADER: Final = TASK_HEADER.encode()


class Postponed(NamedTuple):
    """The outcome that returns a job to its queue without using an attempt."""

    delay_s: float
    reason: str


class Rejected(NamedTuple):
    """The outcome that makes a job a dead letter without running it."""

    reason: str


SUSPENDED: Final = object()
"""The outcome of a job whose lease the broker has taken back, because it sleeps or waits."""


class Attempt:
    """A job with decoded arguments.

    ``run`` and ``run_async`` return the function's result or ``Postponed``. Any exception from them
    fails the attempt.
    """

    __slots__ = ("_arguments", "_broker", "job", "task")

    def __init__(
        self, task: AnyTask, job: RunningJob, broker: StepBroker, arguments: dict[str, Any]
    ) -> None:
        self.task: Final = task
        self.job: Final = job
        self._broker = broker
        self._arguments = arguments

    async def conclude(self, work: Awaitable[object]) -> object:
        """Await the task, store its last output, and pass its result to its parent, if it has one."""
        started_s = time.monotonic()
        try:
            outcome = await work
        except BaseException as error:
            if (run := self.job.started_run) is None:
                raise
            if run.is_suspended:
                return self._suspended(is_swallowed=not _is_unwinding(error))
            if isinstance(error, Exception):
                with suppress(JobStopped, SprawlError, StepError):
                    await run.flush()
            raise
        message = self.job.message
        if (run := self.job.started_run) is not None:
            if run.is_suspended:
                return self._suspended(is_swallowed=True)
            await run.flush()
        elif message.lease.is_redelivered and not isinstance(outcome, Postponed):
            # The task has succeeded, so this must not use up its timeout.
            left_s = (self.task.timeout_s or math.inf) - (time.monotonic() - started_s)
            await discard_earlier_output(self._broker, message, left_s / 2)
        if not isinstance(outcome, Postponed) and (parent := parent_of(message)):
            if message.lease.is_nacked or message.lease.term_reason is not None:
                return outcome  # The task has returned or rejected its message.
            if isinstance(outcome, UnencodableResult):
                raise StepError(f"cannot return the result to the parent job: {outcome.error}")
            await notify_parent(self._broker, parent, outcome, is_last=False)
        return outcome

    def _suspended(self, *, is_swallowed: bool) -> object:
        if is_swallowed:
            _log.error(
                "Task %s has caught JobSuspended. Its job stays suspended, and the end of this run "
                "is ignored; catch Exception instead of BaseException",
                self.task.name,
            )
        return SUSPENDED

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


async def prepare_attempt(
    tasks: Mapping[str, AnyTask], message: LeasedMessage, broker: StepBroker
) -> Attempt | Postponed | Rejected | None:
    """Return the attempt for a delivery, or the outcome of a job that has no function to run."""
    if (name := task_name_of(message)) is None:
        return Rejected(f"NotATask: the message has no header {TASK_HEADER}")
    if (task := tasks.get(name)) is None:
        if name == RESUME_TASK:
            return await _resume_parent(message, broker)
        return Postponed(UNKNOWN_TASK_DELAY_S, f"unknown task: {name}")
    if task.recurrence is None and (schedule := schedule_of(message)) is not None:
        return Postponed(UNKNOWN_TASK_DELAY_S, f"unknown schedule: {schedule}")
    job, number = RunningJob(name, message, broker), message.attempt
    if number > 1 and task.is_last_attempt(number):
        # A cluster has no steps until its upgrade is finalized.
        with suppress(NotAvailable, NotFound):
            await job.step_run.refresh()
        number = job.step_run.attempt
    if task.is_last_attempt(number - 1):
        return Rejected(
            f"AttemptsExhausted: all {task.max_attempts} attempts were used; "
            "the worker of the last one has probably crashed"
        )
    try:
        return Attempt(task, job, broker, task.signature.decode_arguments(message.data))
    except InvalidArguments as error:
        return Rejected(message.lease.reason_for(error))


async def _resume_parent(message: LeasedMessage, broker: StepBroker) -> Rejected | None:
    """Run the built-in task. Its attempts are unlimited, so only an outage may fail it."""
    if (parent := parent_of(message)) is not None and parent.queue == message.topic:
        try:
            await notify_parent(broker, parent, None, is_last=True)
        except StepError as error:
            return Rejected(message.lease.reason_for(error))
    return None


def _is_unwinding(error: BaseException) -> bool:
    return is_stop(error) or isinstance(error, asyncio.CancelledError)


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
