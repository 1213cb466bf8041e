"""Report when a worker starts a task, so that a crash costs its prefetched tasks no attempt.

Celery has no hook that can hold a task back once the pool has room for it, so this wraps the pool's
``apply_async``. The broker may have to confirm a start, and a task whose lease has ended is dropped.

A task with a custom ``Strategy`` counts as started when it is received.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from sprawl.celery import _outcomes
from sprawl.client._logging import get_logger

_DEFAULT_STRATEGY: Final = "celery.worker.strategy:default"
# These pools accept more tasks than they run, and call ``accept_callback`` just before each.
_QUEUEING_POOLS: Final = frozenset({"celery.concurrency.thread", "celery.concurrency.gevent"})

_log: Final = get_logger("sprawl.celery")


def install(worker: Any) -> None:
    """Patch a worker's pool, before the consumer binds its method."""
    if not isinstance(worker.pool.apply_async, _Submitter):
        worker.pool.apply_async = _Submitter(worker)


def is_reported(tasks: Mapping[str, Any], task_name: object) -> bool:
    """Return whether a task reaches the pool as a request. One that is batched does not."""
    task = tasks.get(task_name) if isinstance(task_name, str) else None
    return task is None or bool(task.Strategy == _DEFAULT_STRATEGY)


class _Submitter:
    """Replaces ``apply_async``."""

    def __init__(self, worker: Any) -> None:
        pool = worker.pool
        self._original: Callable[..., Any] = pool.apply_async
        self._is_queueing = any(cls.__module__ in _QUEUEING_POOLS for cls in type(pool).__mro__)
        # Without its semaphore, prefork starts a task at an unknown time after it is submitted.
        self._holds_acks = worker.pool_putlocks or not pool.uses_semaphore

    def __call__(self, target: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        request = getattr(options.get("accept_callback"), "__self__", None)
        if request is not None and _outcomes.is_ours(request):
            holds_ack = self._holds_acks and not request.task.acks_late
            _wrap_callbacks(options, _outcomes.outcome_of(request), holds_ack=holds_ack)
            start = partial(_start, request, at_most_once=holds_ack)
            if self._is_queueing:
                task = _QueuedTask(start, target, options["accept_callback"], options["callback"])
                target = task.run
                options |= {"accept_callback": task.accept, "callback": task.finish}
            elif not start():
                from celery.exceptions import TaskRevokedError

                raise TaskRevokedError  # The worker only frees the pool's slot.
        return self._original(target, *arguments, **options)


class _QueuedTask:
    """The callbacks of a task in a thread or greenlet, which do nothing unless it may start."""

    def __init__(
        self,
        start: Callable[[], bool],
        target: Callable[..., Any],
        on_accepted: Callable[..., None],
        on_finished: Callable[..., None],
    ) -> None:
        self._start = start
        self._target = target
        self._on_accepted = on_accepted
        self._on_finished = on_finished
        self._is_started = False

    def accept(self, *arguments: Any) -> None:
        self._is_started = self._start()
        if self._is_started:
            self._on_accepted(*arguments)

    def run(self, *arguments: Any, **options: Any) -> Any:
        return self._target(*arguments, **options) if self._is_started else None

    def finish(self, result: Any) -> None:
        if self._is_started:
            self._on_finished(result)


def _wrap_callbacks(
    options: dict[str, Any], outcome: _outcomes.Outcome, *, holds_ack: bool
) -> None:
    wrappers: dict[str, Callable[..., None]] = {
        "callback": outcome.on_result,
        "error_callback": outcome.on_crash,
        "timeout_callback": outcome.on_timeout,
    }
    if holds_ack:
        wrappers["accept_callback"] = outcome.on_early_ack
    for name, wrapper in wrappers.items():
        if options.get(name):
            options[name] = partial(wrapper, options[name])


def _start(request: Any, *, at_most_once: bool) -> bool:
    """Report a start, or make the worker forget the task and return False."""
    channel, tag = request.message.channel, request.message.delivery_tag
    if at_most_once and (cause := channel.discard_if_repeated(tag)):
        _log.warning("Not running task %s[%s]: %s", request.name, request.id, cause)
    elif channel.start_task(tag):
        return True
    else:
        _log.info(
            "Leaving task %s[%s] to the broker: its lease has ended", request.name, request.id
        )
    from celery.worker.state import task_ready

    task_ready(request)
    return False
