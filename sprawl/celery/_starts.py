"""Report when a worker starts a task, so that a crash costs its prefetched tasks no attempt.

Celery has no hook that can hold a task back once the pool has room for it, so this wraps the pool's
``apply_async``. The broker may have to confirm a start, and a task whose lease has ended is dropped.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from sprawl.client._logging import get_logger

_DEFAULT_STRATEGY: Final = "celery.worker.strategy:default"
# These pools accept more tasks than they run, and call ``accept_callback`` just before each.
_QUEUEING_POOLS: Final = frozenset({"celery.concurrency.thread", "celery.concurrency.gevent"})

_log: Final = get_logger("sprawl.celery")


def install(pool: Any) -> None:
    """Patch a worker's pool, before the consumer binds its method."""
    if not isinstance(pool.apply_async, _Submitter):
        pool.apply_async = _Submitter(pool)


def is_reported(tasks: Mapping[str, Any], task_name: object) -> bool:
    """Return whether a task reaches the pool as a request. One that is batched does not."""
    task = tasks.get(task_name) if isinstance(task_name, str) else None
    return task is None or bool(task.Strategy == _DEFAULT_STRATEGY)


class _Submitter:
    """Replaces ``apply_async``."""

    def __init__(self, pool: Any) -> None:
        self._original: Callable[..., Any] = pool.apply_async
        self._is_queueing = any(cls.__module__ in _QUEUEING_POOLS for cls in type(pool).__mro__)

    def __call__(self, target: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        request = getattr(options.get("accept_callback"), "__self__", None)
        message: Any = getattr(request, "message", None)
        if hasattr(getattr(message, "channel", None), "start_task"):
            options["callback"] = partial(_finish, message, options["callback"])
            if self._is_queueing:
                task = _QueuedTask(request, target, options["accept_callback"], options["callback"])
                target = task.run
                options |= {"accept_callback": task.accept, "callback": task.finish}
            elif not _start(request):
                from celery.exceptions import TaskRevokedError

                raise TaskRevokedError  # The worker only frees the pool's slot.
        return self._original(target, *arguments, **options)


class _QueuedTask:
    """The callbacks of a task in a thread or greenlet, which do nothing unless it may start."""

    def __init__(
        self,
        request: Any,
        target: Callable[..., Any],
        on_accepted: Callable[..., None],
        on_finished: Callable[..., None],
    ) -> None:
        self._request = request
        self._target = target
        self._on_accepted = on_accepted
        self._on_finished = on_finished
        self._is_started = False

    def accept(self, *arguments: Any) -> None:
        self._is_started = _start(self._request)
        if self._is_started:
            self._on_accepted(*arguments)

    def run(self, *arguments: Any, **options: Any) -> Any:
        return self._target(*arguments, **options) if self._is_started else None

    def finish(self, result: Any) -> None:
        if self._is_started:
            self._on_finished(result)


def _finish(message: Any, on_finished: Callable[[Any], None], result: Any) -> None:
    """Handle a task's result or exception. The pool reports crashes and timeouts elsewhere."""
    message.channel.finish_task(message.delivery_tag)
    on_finished(result)


def _start(request: Any) -> bool:
    """Report a start, or make the worker forget the task and return False."""
    message = request.message
    if message.channel.start_task(message.delivery_tag):
        return True
    from celery.worker.state import task_ready

    _log.info("Leaving task %s[%s] to the broker: its lease has ended", request.name, request.id)
    task_ready(request)
    return False
