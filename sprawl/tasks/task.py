"""A task: a function with its retry policy, and the methods that enqueue a call of it."""

import copy
import functools
import inspect
import random
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import tzinfo
from typing import Any, Final, Protocol, Self, TypedDict, Unpack, cast

from msgspec import structs

from sprawl.client._values import TextLike, plain_text
from sprawl.client.durations import Seconds, WholeSeconds, to_seconds
from sprawl.client.lease import LeasedMessage
from sprawl.errors import Conflict, invalid_parameter
from sprawl.limits import DELAY_S_MAX
from sprawl.tasks.broker import Broker, JobRef
from sprawl.tasks.exceptions import PermanentFailure
from sprawl.tasks.handle import JobHandle
from sprawl.tasks.recurrence import parse_recurrence
from sprawl.tasks.signature import Signature
from sprawl.tasks.submission import (
    EnqueueOptions,
    Submission,
    build_submission,
    check_options,
    check_priority,
    task_headers,
)
from sprawl.util.topic_names import TOPIC_NAME_REGEX

DEFAULT_QUEUE: Final = "default"
_MAX_ATTEMPTS: Final = 10
_RETRY_S: Final = (1, 5, 30, 120)
_NAME_REGEX: Final = re.compile(r"[\w.:-]{1,128}")


class TaskOptions(TypedDict, total=False):
    """The options of ``App.task``.

    Attributes:
        name: The name in its messages. The default is the function's name.
        queue: Its queue. The default is ``default``.
        max_attempts: Attempts before a job becomes a dead letter; 0 is unlimited. The default is 10.
        retry: The delay after each failure; the last value repeats. Each delay is shortened at
            random by up to half. The default is [1, 5, 30, 120].
        timeout_s: Time after which an attempt fails.
        priority: From 0, which is the default and runs first, to 9.
        cron: Also run it at these times, such as ``0 9 * * MON-FRI``, without arguments.
        timezone: The IANA time zone of ``cron``. The default is UTC.
        every_s: A fixed interval, instead of ``cron``.
    """

    name: str
    queue: str
    max_attempts: int
    retry: Sequence[Seconds]
    timeout_s: Seconds | None
    priority: int
    cron: str
    timezone: str | tzinfo
    every_s: WholeSeconds


class Application(Protocol):
    """The part of ``App`` that its tasks use."""

    @property
    def name(self) -> str: ...

    @property
    def broker(self) -> Broker: ...

    def subscription_of(self, queue: str) -> str:
        """Return the name of a queue's topic and subscription."""


class Task[**P, R, Returned]:
    """A function that workers can run. Create one with ``App.task``.

    ``R`` is the type of a job's result. ``Returned`` is what a direct call returns, which is a
    coroutine for an ``async`` function. The attributes are those of ``TaskOptions``.
    """

    def __init__(
        self, app: Application, function: Callable[P, Returned], options: TaskOptions
    ) -> None:
        if unknown := options.keys() - TaskOptions.__optional_keys__:
            raise TypeError(f"unknown option {min(unknown)!r}; see sprawl.tasks.TaskOptions")
        if not callable(function):
            raise TypeError(f"a task must be a function, not {function!r}; give options by name")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a task must not be a generator function")
        functools.update_wrapper(self, function, updated=())
        self.app: Final = app
        self.function: Final = function
        self.is_async: Final = inspect.iscoroutinefunction(function)
        self.name: Final = options.get("name", getattr(function, "__name__", ""))
        self.queue: Final = options.get("queue", DEFAULT_QUEUE)
        self.max_attempts: Final = options.get("max_attempts", _MAX_ATTEMPTS)
        self.retry: Final = _parse_retry(options.get("retry", _RETRY_S))
        self.timeout_s: Final = to_seconds(options.get("timeout_s"))
        self.priority: Final = options.get("priority", 0)
        self.signature: Final = Signature(self.name, function)
        self.recurrence: Final = parse_recurrence(
            options.get("cron"), options.get("timezone"), options.get("every_s")
        )
        self._options: EnqueueOptions = {}
        self._check()

    def _check(self) -> None:
        if not _NAME_REGEX.fullmatch(self.name):
            raise invalid_parameter(
                f'task name {self.name!r} must be 1 to 128 letters, digits, "_", "-", "." and ":"'
            )
        if type(self.max_attempts) is not int or self.max_attempts < 0:
            raise invalid_parameter(
                f"max_attempts must be an integer of at least 0, not {self.max_attempts!r}"
            )
        if self.timeout_s is not None and not (_is_seconds(self.timeout_s) and self.timeout_s):
            raise invalid_parameter(f"timeout_s must be greater than 0, not {self.timeout_s!r}")
        check_priority(self.priority)
        self.app.subscription_of(self.queue)
        if self.recurrence is not None:
            self.signature.bind((), {})
            if not TOPIC_NAME_REGEX.fullmatch(self.name):
                raise invalid_parameter(
                    f'the name {self.name!r} of a scheduled task must be ASCII, without ":"'
                )

    def __repr__(self) -> str:
        return f"<Task {self.name} of {self.app.name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Returned:
        """Call the function directly, without a job."""
        return self.function(*args, **kwargs)

    def options(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a copy of the task that enqueues with these options. See ``EnqueueOptions``.

        Raises:
            TypeError: An option is unknown.
            InvalidRequest: The options contradict each other.
        """
        other, merged = copy.copy(self), self._options | options
        check_options(merged)
        other._options = merged  # noqa: SLF001
        return other

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Store a job that calls the function with these arguments.

        Raises:
            InvalidArguments: An argument does not fit its annotation. Nothing was published.
            Conflict: A different job has the option ``id``.
            SprawlError: The publish failed. Its ``outcome`` says whether the job may be stored.
        """
        call = self.call(*args, **kwargs)
        with _explain_conflict(call.submission):
            return call.to_handle(self.app.broker.enqueue(call.submission))

    async def enqueue_async(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Store a job without blocking the event loop. See ``enqueue``."""
        call = self.call(*args, **kwargs)
        with _explain_conflict(call.submission):
            return call.to_handle(await self.app.broker.enqueue_async(call.submission))

    def call(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Check the arguments, and return a job for ``App.enqueue_many``. This sends nothing."""
        options, priority = self._options, self._options.get("priority")
        headers = task_headers(self.name, self.priority if priority is None else priority)
        payload = self.signature.encode_arguments(args, kwargs)
        return Call(self, build_submission(self._subscription, headers, payload, options))

    def job(self, job_id: TextLike) -> JobHandle[R]:
        """Return the handle of an earlier job of this task, with a typed result."""
        queues, decode = [self._subscription], self.signature.decode_result
        return JobHandle(self.app.broker, queues, str(plain_text(job_id)), decode=decode)

    def is_last_attempt(self, attempt: int) -> bool:
        """Return whether a job gets no attempt after this one."""
        return 0 < self.max_attempts <= attempt

    def max_retry_delay_s(self, attempt: int) -> float:
        """Return the delay after a failed attempt, before jitter shortens it."""
        return self.retry[min(attempt, len(self.retry)) - 1]

    def is_final_failure(self, attempt: int, error: BaseException) -> bool:
        """Return whether an attempt that raises ``error`` makes its job a dead letter."""
        if isinstance(error, BaseExceptionGroup) and error.subgroup(PermanentFailure):
            return True
        return isinstance(error, PermanentFailure) or self.is_last_attempt(attempt)

    def describe_failure(self, message: LeasedMessage, error: BaseException) -> str:
        """Return the reason that is recorded for a failed attempt."""
        return message.lease.reason_for(error)

    def retry_delay_s(self, attempt: int) -> float:
        """Return the delay after a failed attempt, with jitter."""
        delay_s = self.max_retry_delay_s(attempt)
        return random.uniform(delay_s / 2, delay_s)  # noqa: S311 - it only spreads retries

    @property
    def _subscription(self) -> str:
        return self.app.subscription_of(self._options.get("queue") or self.queue)


AnyTask = Task[..., Any, Any]


@dataclass(frozen=True, slots=True, eq=False)
class Call[R]:
    """A task with checked arguments and options, returned by ``Task.call``."""

    task: AnyTask
    submission: Submission

    def decode_result(self, value: object) -> R:
        """Convert a JSON value to the task's return type, or raise ``TypeError``."""
        return cast("R", self.task.signature.decode_result(value))

    def repetition(self, number: int) -> Self:
        """Return the call for a further occurrence in one list, which is a job of its own."""
        if not number or self.task._options.get("id") is not None:  # noqa: SLF001
            return self
        message = self.submission.message
        message = structs.replace(message, idempotency_key=f"{message.idempotency_key}-{number}")
        return replace(self, submission=self.submission._replace(message=message))

    def to_handle(self, ref: JobRef) -> JobHandle[R]:
        """Return the handle of the job that a broker has stored for this call."""
        submission = self.submission
        return JobHandle(
            self.task.app.broker,
            [submission.queue],
            str(submission.message.idempotency_key or ref),
            ref=None if submission.is_replacement else ref,  # The id follows later replacements.
            decode=self.task.signature.decode_result,
            in_outbox=submission.using is not None,
        )


@contextmanager
def _explain_conflict(submission: Submission) -> Iterator[None]:
    """Report a reused id in the terms of tasks, instead of those of a publish."""
    try:
        yield
    except Conflict as error:
        if error.code != "idempotency_conflict" or submission.is_replacement:
            raise
        detail = (
            f"the id {submission.message.idempotency_key!r} belongs to a job in {submission.queue} "
            "with another task, other arguments or other options"
        )
        raise Conflict(detail, code=error.code, members=error.members) from None


def _is_seconds(value: object) -> bool:
    return type(value) in (int, float) and 0 <= value <= DELAY_S_MAX  # type: ignore[operator]


def _parse_retry(retry: Sequence[Seconds]) -> tuple[float, ...]:
    delays = tuple(map(to_seconds, retry)) if isinstance(retry, Sequence) else ()
    if not delays or not all(map(_is_seconds, delays)):
        raise invalid_parameter(
            f"retry must be a list of delays of 0 to {DELAY_S_MAX} seconds, not {retry!r}"
        )
    return delays
