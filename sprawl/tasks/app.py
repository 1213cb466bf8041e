"""An application: its tasks, its queues and its connection."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import cached_property
from typing import Any, Final, Protocol, Unpack, overload

from sprawl.client._values import TextLike, plain_text
from sprawl.client.worker import BlockingWorker, Worker
from sprawl.errors import invalid_parameter
from sprawl.tasks.broker import Broker, ClientBroker
from sprawl.tasks.handle import JobHandle
from sprawl.tasks.task import DEFAULT_QUEUE, AnyTask, Call, Task, TaskOptions
from sprawl.tasks.worker import TaskRouter

# Without dots, two applications cannot name the same topic.
_NAME_REGEX: Final = re.compile(r"[A-Za-z0-9_-]{1,100}")


class _Decorator(Protocol):
    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Task[P, R, R]: ...


class App:
    """A set of tasks. It connects on first use, from any thread or event loop, also after a fork.

    The names of applications and queues have letters, digits, ``_`` and ``-``.

    Args:
        name: The prefix of its queues' topics and subscriptions.
        **client_options: Arguments of ``Client``, such as ``urls`` and ``token``. The defaults come
            from ``SPRAWL_URL`` and the other variables of ``Client.from_env``.

    Attributes:
        tasks: Its tasks by name.
        test_broker: Set while a ``sprawl.testing.TaskHarness`` replaces the connection.
    """

    def __init__(self, name: str, **client_options: Any) -> None:
        self.name: Final = _checked_name("application", name)
        self.tasks: Final[dict[str, AnyTask]] = {}
        self._client_options = client_options
        self.test_broker: Broker | None = None

    def __repr__(self) -> str:
        return f"<App {self.name}>"

    @overload
    def task[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[TaskOptions]
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def task[**P, R](
        self, function: Callable[P, R], /, **options: Unpack[TaskOptions]
    ) -> Task[P, R, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> _Decorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Make a function a task. Use it as ``@app.task`` or ``@app.task(...)``.

        The result can still be called as a function. A task's name is unique in its application.

        ## Arguments and results

        Annotations can use any type that msgspec can decode, which includes dataclasses, enums,
        ``datetime``, ``UUID``, ``Decimal`` and ``bytes``, and also ``Path`` and Pydantic models. A
        union can have only one class with fields, unless all are tagged msgspec structs. Without an
        annotation, a task gets the plain JSON value. Nothing is pickled.

        - Arguments are sent by name, so a task has no ``*args``, ``**kwargs`` or positional-only
          parameters.
        - ``enqueue`` decodes its payload as a worker would. It also rejects NaN, infinity and
          Pydantic's secret types, whose values JSON would lose.
        - A result can have 1 MiB. If it is larger, or has a value that ``enqueue`` could not
          encode, the job is not repeated, and ``result`` raises ``HandlerFailed``. If it does not
          fit the return type, the job has still succeeded, and ``result`` raises ``TypeError``.

        Args:
            function: A plain or ``async`` function. Its annotations convert and check its arguments.
            **options: See ``TaskOptions``.

        Raises:
            TypeError: An option is unknown, or a parameter cannot be given by name.
            InvalidRequest: An option is invalid, or another task has the same name.
        """
        if function is None:
            return lambda function: self.task(function, **options)
        task: AnyTask = Task(self, function, options)
        if (other := self.tasks.setdefault(task.name, task)) is not task:
            raise invalid_parameter(
                f"{self.name} already has a task {task.name}, in {other.function.__module__}; "
                "give one of them another name with name="
            )
        return task

    @property
    def queues(self) -> list[str]:
        """The queues that its tasks name, in alphabetical order."""
        return sorted({task.queue for task in self.tasks.values()} or {DEFAULT_QUEUE})

    def subscription_of(self, queue: str) -> str:
        """Return the name of a queue's topic and subscription."""
        return f"{self.name}.{_checked_name('queue', queue)}"

    @cached_property
    def connection(self) -> ClientBroker:
        """The connection to the cluster, with its ``client`` and ``async_client``."""
        return ClientBroker(self._client_options)

    @property
    def broker(self) -> Broker:
        """Where jobs go: the connection, or the harness of a test."""
        return self.test_broker or self.connection

    def job(self, job_id: TextLike, *, queue: str | None = None) -> JobHandle[Any]:
        """Return the handle of an earlier job. Its result is plain JSON, unlike that of ``Task.job``.

        Args:
            job_id: The job's id. One that was used again means the newest job.
            queue: The job's queue. By default, all of ``queues`` are searched.
        """
        names = [self.subscription_of(one) for one in (self.queues if queue is None else [queue])]
        return JobHandle(self.broker, names, str(plain_text(job_id)))

    def enqueue_many[R](self, calls: Iterable[Call[R]]) -> list[JobHandle[R]]:
        """Store many jobs with few requests. This is not atomic.

        Nothing is published if an argument is wrong. A call without an ``id`` becomes one job for
        each time that it is listed.

        Args:
            calls: Results of ``Task.call``, without the options ``using`` and ``debounce_s``.

        Returns:
            A handle for each call, in order.

        Raises:
            SprawlError: A publish failed. Other jobs may be stored, and enqueueing the same
                ``calls`` again does not repeat those.
        """
        return self.broker.call(self.enqueue_many_async(list(calls)))

    async def enqueue_many_async[R](self, calls: Iterable[Call[R]]) -> list[JobHandle[R]]:
        """Store many jobs without blocking the event loop. See ``enqueue_many``."""
        by_queue: dict[str, dict[int, Call[R]]] = defaultdict(dict)
        counts = Counter[Call[R]]()
        for index, call in enumerate(calls):
            if not isinstance(call, Call) or call.task.app is not self:
                raise TypeError(f"enqueue_many takes task.call(...) of {self.name}'s tasks")
            if call.submission.using is not None or call.submission.is_replacement:
                raise invalid_parameter("the options using and debounce_s need enqueue")
            by_queue[call.submission.queue][index] = call.repetition(counts[call])
            counts[call] += 1
        handles = {}
        for queue, group in by_queue.items():
            messages = [call.submission.message for call in group.values()]
            refs = await self.broker.enqueue_many(queue, messages)
            for (index, call), ref in zip(group.items(), refs, strict=True):
                handles[index] = call.to_handle(ref)
        return [handles[index] for index in range(len(handles))]

    def worker(self, queues: Sequence[str] | None = None, **options: Any) -> BlockingWorker:
        """Create a worker that runs the tasks in this process. Call its ``run`` method.

        Args:
            queues: The queues to serve, highest priority first. The default is ``queues``.
            **options: Arguments of ``Client.worker``, such as ``concurrency``.

        Raises:
            TypeError: A task has an annotation that cannot be decoded.
        """
        return BlockingWorker(self.async_worker(queues, **options))

    def async_worker(self, queues: Sequence[str] | None = None, **options: Any) -> Worker:
        """Create a worker whose ``run`` is a coroutine. See ``worker``."""
        if isinstance(queues, str):
            raise TypeError(f"queues must be a list of names, such as [{queues!r}]")
        for task in self.tasks.values():
            task.signature.check()
        names = [self.subscription_of(one) for one in (self.queues if queues is None else queues)]
        router = TaskRouter(self.name, self.tasks, self.connection)
        return self.connection.async_client.worker(names, router, store_results=True, **options)

    def close(self) -> None:
        """Close the connection. The next use opens another one."""
        if (connection := vars(self).pop("connection", None)) is not None:
            connection.client.close()


def _checked_name(noun: str, name: str) -> str:
    if not isinstance(name, str) or not _NAME_REGEX.fullmatch(name):
        raise invalid_parameter(
            f'{noun} name {name!r} must be 1 to 100 letters, digits, "_" and "-"'
        )
    return name
