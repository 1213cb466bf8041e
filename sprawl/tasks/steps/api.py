"""The methods with which a task stores steps, waits, runs children and writes output."""

import inspect
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from contextvars import ContextVar
from datetime import datetime
from itertools import count
from typing import Any, Final, Literal, cast, overload

from sprawl.client._logging import get_logger
from sprawl.client.durations import Seconds, to_seconds
from sprawl.client.job_timeline import TimelineEntry
from sprawl.client.lease import LeasedMessage
from sprawl.errors import SprawlError
from sprawl.limits import DELAY_S_MAX
from sprawl.tasks.exceptions import ChildFailed, SignalTimeout, StepError
from sprawl.tasks.signature import convert_json, return_type_of
from sprawl.tasks.steps.children import ChildCall, run_children
from sprawl.tasks.steps.protocol import StepBroker, Wait, Write
from sprawl.tasks.steps.run import StepRun, check_name

_log: Final = get_logger("sprawl.tasks")
_WAIT_S_MAX: Final = 100 * DELAY_S_MAX
# The run and the name of the step whose function is running.
_STEP: Final[ContextVar[tuple[StepRun, str] | None]] = ContextVar("sprawl.tasks.step", default=None)

type _Work[T] = Coroutine[Any, Any, T]


class Cursor[T]:
    """A value that a task overwrites as it advances. ``value`` is the last one that was saved."""

    def __init__(self, run: StepRun, name: str, kind: Any, value: T, step: str | None) -> None:
        self.value = value
        self._run, self._name, self._kind, self._step = run, name, kind, step

    async def save(self, value: T) -> None:
        """Store a value durably, so that a later run starts with it."""
        run, what = self._run, f"the cursor {self._name!r}"
        converted = _convert(value, self._kind, what)
        await run.store(Write("cursor", run.encode(value, what), self._name, self._step))
        self.value = converted
        run.message.raise_if_stopping()


class BlockingCursor[T]:
    """The form of ``Cursor`` for a plain task."""

    def __init__(self, cursor: Cursor[T], broker: StepBroker) -> None:
        self._cursor, self._broker = cursor, broker

    @property
    def value(self) -> T:
        """The last value that was saved."""
        return self._cursor.value

    def save(self, value: T) -> None:
        """Store a value durably, so that a later run starts with it."""
        self._broker.call(self._cursor.save(value))


class Steps:
    """The part of ``RunningJob`` that outlasts a run. A plain task uses ``blocking`` instead.

    A task starts from the top in each run. A call whose result is stored returns that result, and all
    other code runs again. A name that is used several times is numbered in the order of the calls.
    """

    __slots__ = ("_broker", "message", "started_run")

    def __init__(self, message: LeasedMessage, broker: StepBroker) -> None:
        self.message: Final = message
        self.started_run: StepRun | None = None
        self._broker = broker

    @property
    def step_run(self) -> StepRun:
        """The state of this run. A task that uses no steps has none."""
        if self.started_run is None:
            self.started_run = StepRun(self._broker, self.message)
        return self.started_run

    @property
    def blocking(self) -> BlockingSteps:
        """The same methods for a plain task, without ``await``."""
        return BlockingSteps(self.step_run)

    @property
    def step_key(self) -> str:
        """An idempotency key for an outside call. It is the same in each run of the current step."""
        if (name := _current_step(self.step_run)) is None:
            raise StepError("step_key is available only inside the function of a step")
        return f"{self.message.job_id}/{name}"

    @overload
    def step[**P, R](
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> _Work[R]: ...
    @overload
    def step[**P, R](
        self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> _Work[R]: ...
    def step(self, name: str, function: Any, /, *args: Any, **kwargs: Any) -> _Work[Any]:
        """Call a function and store its result, or return the result that is stored.

        The result is converted from JSON to the function's return type, also in the first run. A plain
        function runs on the event loop.

        Raises:
            StepError: The result cannot be stored, or does not fit the return type.
        """
        run = self._run_on_loop()
        name = _begin(run, name)

        async def call_once() -> Any:
            if (entry := await run.find("step", name)) is not None:
                return _result_of(run, entry, function)
            with run.running():
                with _inside(run, name):
                    value = function(*args, **kwargs)
                    value = await value if inspect.isawaitable(value) else value
                return await _store_result(run, name, function, value)

        return call_once()

    def cursor[T](self, name: str, initial: T, kind: type[T] | Any = None) -> _Work[Cursor[T]]:
        """Return the cursor with a name, for a loop that is too long for a step in each iteration.

        Args:
            name: Its name in the whole job.
            initial: Its value until one is saved.
            kind: The type of its values. The default is that of ``initial``, or any for None.
        """
        run = self._run_on_loop()
        return _open_cursor(run, name, initial, kind, _current_step(run))

    def sleep(self, name: str, duration_s: Seconds) -> _Work[None]:
        """Suspend the job for a time, without holding a worker."""
        run = self._run_on_loop()
        return _sleep(run, _begin(run, name), _checked_seconds(duration_s))

    @overload
    def wait_for(self, signal: str, *, timeout_s: Seconds | None = None) -> _Work[Any]: ...
    @overload
    def wait_for[T](
        self, signal: str, kind: type[T], *, timeout_s: Seconds | None = None
    ) -> _Work[T]: ...
    def wait_for(
        self, signal: str, kind: Any = Any, *, timeout_s: Seconds | None = None
    ) -> _Work[Any]:
        """Return the value of the next signal with a name, and suspend the job until there is one.

        A signal whose value does not fit the type ``kind`` is logged and skipped.

        Raises:
            SignalTimeout: No signal has arrived within ``timeout_s``.
        """
        run = self._run_on_loop()
        return _receive(run, _begin(run, signal), signal, kind, timeout_s)

    def run[R](self, name: str, call: ChildCall[R]) -> _Work[R]:
        """Run a ``Task.call`` as a child job, and suspend this job until its result is known.

        Raises:
            ChildFailed: The child has become a dead letter, or was cancelled or lost.
        """
        run = self._run_on_loop()
        return _run_child(run, _begin(run, name), call)

    @overload
    def gather[R](self, name: str, calls: Iterable[ChildCall[R]]) -> _Work[list[R]]: ...
    @overload
    def gather[R](
        self, name: str, calls: Iterable[ChildCall[R]], *, return_failures: Literal[True]
    ) -> _Work[list[R | ChildFailed]]: ...
    def gather(
        self, name: str, calls: Iterable[ChildCall[Any]], *, return_failures: bool = False
    ) -> _Work[list[Any]]:
        """Run up to 10,000 child jobs, and return their results in order once all have ended.

        Raises:
            ChildFailed: The first child without a result, unless ``return_failures`` lists it instead.
        """
        run = self._run_on_loop()
        return _gather(run, _begin(run, name), _checked_calls(calls), return_failures)

    def write(self, value: object) -> None:
        """Append a JSON value to the job's output. This does not wait, and any task may call it."""
        run = self.step_run
        run.write(value, _current_step(run))

    def _run_on_loop(self) -> StepRun:
        if not self._broker.is_on_loop:
            raise StepError(
                "a plain task, or any task of Django, must use the methods of current_job().blocking"
            )
        return self.step_run


class BlockingSteps:
    """The methods of ``Steps`` for a plain task."""

    def __init__(self, run: StepRun) -> None:
        self._run = run
        self._call = run.broker.call

    def step[**P, R](
        self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call a plain function once, and return its stored result. See ``RunningJob.step``."""
        name, running = _begin(run := self._run, name), AsyncExitStack()

        async def start() -> TimelineEntry | None:
            if (found := await run.find("step", name)) is None:
                running.enter_context(run.running())
            return found

        async def finish(value: R) -> Any:
            async with running:
                return await _store_result(run, name, function, value)

        if (entry := self._call(start())) is not None:
            return cast("R", _result_of(run, entry, function))
        try:
            with _inside(run, name):
                value = function(*args, **kwargs)
        except BaseException:
            self._call(running.aclose())
            raise
        return cast("R", self._call(finish(value)))

    def cursor[T](self, name: str, initial: T, kind: type[T] | Any = None) -> BlockingCursor[T]:
        """Return a cursor. See ``RunningJob.cursor``."""
        work = _open_cursor(self._run, name, initial, kind, _current_step(self._run))
        return BlockingCursor(self._call(work), self._run.broker)

    def sleep(self, name: str, duration_s: Seconds) -> None:
        """Suspend the job for a time. See ``RunningJob.sleep``."""
        self._call(_sleep(self._run, _begin(self._run, name), _checked_seconds(duration_s)))

    @overload
    def wait_for(self, signal: str, *, timeout_s: Seconds | None = None) -> Any: ...
    @overload
    def wait_for[T](self, signal: str, kind: type[T], *, timeout_s: Seconds | None = None) -> T: ...
    def wait_for(self, signal: str, kind: Any = Any, *, timeout_s: Seconds | None = None) -> Any:
        """Return the value of the next signal with a name. See ``RunningJob.wait_for``."""
        return self._call(_receive(self._run, _begin(self._run, signal), signal, kind, timeout_s))

    def run[R](self, name: str, call: ChildCall[R]) -> R:
        """Return the result of a child job. See ``RunningJob.run``."""
        return self._call(_run_child(self._run, _begin(self._run, name), call))

    @overload
    def gather[R](self, name: str, calls: Iterable[ChildCall[R]]) -> list[R]: ...
    @overload
    def gather[R](
        self, name: str, calls: Iterable[ChildCall[R]], *, return_failures: Literal[True]
    ) -> list[R | ChildFailed]: ...
    def gather(
        self, name: str, calls: Iterable[ChildCall[Any]], *, return_failures: bool = False
    ) -> list[Any]:
        """Return the results of child jobs. See ``RunningJob.gather``."""
        name = _begin(self._run, name)
        return self._call(_gather(self._run, name, _checked_calls(calls), return_failures))


def _current_step(run: StepRun) -> str | None:
    # A job that a test harness runs inside a step has that step's context.
    return found[1] if (found := _STEP.get()) and found[0] is run else None


def _begin(run: StepRun, name: str) -> str:
    """Return the stored name of a call, which must be outside all steps."""
    if (outer := _current_step(run)) is not None:
        raise StepError(f"{name!r} is inside the step {outer!r}, which a later run would skip")
    return run.number(name)


@contextmanager
def _inside(run: StepRun, name: str) -> Iterator[None]:
    # A stopping worker returns the job here, where no work is lost.
    run.message.raise_if_stopping()
    token = _STEP.set((run, name))
    try:
        yield
    finally:
        _STEP.reset(token)


async def _store_result(run: StepRun, name: str, function: Any, value: object) -> Any:
    what = f"the result of the step {name!r}"
    encoded, converted = run.encode(value, what), _convert(value, return_type_of(function), what)
    earlier = await run.store(Write("step", encoded, name))
    return converted if earlier is None else _result_of(run, earlier, function)


def _result_of(run: StepRun, entry: TimelineEntry, function: Any) -> Any:
    what = f"the stored result of the step {entry.name!r}"
    return _convert(run.value_of(entry), return_type_of(function), what)


def _convert(value: object, kind: Any, what: str) -> Any:
    try:
        return convert_json(value, kind)
    except (TypeError, ValueError) as error:
        raise StepError(f"{what} does not fit its type: {error}") from error


async def _open_cursor[T](
    run: StepRun, name: str, initial: T, kind: Any, step: str | None
) -> Cursor[T]:
    check_name(name)
    kind = kind or (Any if initial is None else type(initial))
    run.has_cursor |= step is None
    entry = await run.find("cursor", name)
    value = initial if entry is None else run.value_of(entry)
    return Cursor(run, name, kind, _convert(value, kind, f"the cursor {name!r}"), step)


async def _sleep(run: StepRun, name: str, duration_s: float) -> None:
    await run.wait(Wait(name, None, duration_s))


async def _receive(
    run: StepRun, name: str, signal: str, kind: Any, timeout_s: Seconds | None
) -> Any:
    left_s = None if timeout_s is None else _checked_seconds(timeout_s)
    for number in count():
        wait_name = f"{name}#again{number}" if number else name
        if (ended := await run.wait(Wait(wait_name, signal, left_s))).kind == "elapsed":
            break
        try:
            return convert_json(run.value_of(ended), kind)
        except (ValueError, SprawlError) as error:
            # A missing key or an outage must not discard a valid signal.
            if isinstance(error, SprawlError) and "encrypted" in ended.value:
                raise
            reason = run.message.lease.reason_for(error)
            _log.warning("Job %s skips a signal %r: %s", run.message.job_id, signal, reason)
        if (begun := run.peek("wait", wait_name)) is not None and begun.until is not None:
            left = datetime.fromisoformat(begun.until) - datetime.fromisoformat(ended.at)
            left_s = max(0.0, left.total_seconds())
    raise SignalTimeout(f"the signal {signal!r} has not arrived in time")


async def _run_child[R](run: StepRun, name: str, call: ChildCall[R]) -> R:
    (result,) = await _gather(run, name, _checked_calls([call]), return_failures=False)
    return cast("R", result)


async def _gather(
    run: StepRun, name: str, calls: Sequence[ChildCall[Any]], return_failures: bool
) -> list[Any]:
    results = await run_children(run, name, calls)
    for result in () if return_failures else results:
        if isinstance(result, ChildFailed):
            raise result
    return results


def _checked_calls[R](calls: Iterable[ChildCall[R]]) -> list[ChildCall[R]]:
    listed = list(calls)
    for call in listed:
        if not hasattr(call, "submission"):
            raise StepError(f"a child job needs task.call(...), not {type(call).__name__}")
    return listed


def _checked_seconds(duration_s: Seconds) -> float:
    seconds = to_seconds(duration_s)
    if type(seconds) not in (int, float) or math.isnan(seconds) or seconds > _WAIT_S_MAX:
        raise StepError(f"a wait needs at most {_WAIT_S_MAX} seconds, not {duration_s!r}")
    # The time that is left until a date can be negative in a later run.
    return max(0.0, seconds)
