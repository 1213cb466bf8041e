"""Integrate with the Celery worker, if this process is one. Kombu alone never imports Celery."""

import sys
import time
import weakref
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from kombu.utils.url import maybe_sanitize_url

from sprawl.celery import _retries

_workers: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def install_hooks() -> None:
    """Prepare for a worker, which creates a transport before it starts its pool."""
    if "celery.worker.worker" in sys.modules:
        _install_hooks_once()


@cache
def _install_hooks_once() -> None:
    from celery.signals import celeryd_after_setup, worker_init
    from celery.worker.consumer import Connection, Gossip, Mingle

    worker_init.connect(_on_worker_init)
    # With gevent, ``worker_init`` has already been sent. An embedded worker sends no later signal.
    celeryd_after_setup.connect(_on_worker_setup)
    # Workers exchange revoked task ids and heartbeats only on the transports in these sets.
    Mingle.compatible_transports.add("sprawl")
    Gossip.compatible_transports.add("sprawl")
    original_info = Connection.info

    def info(step: Any, consumer: Any) -> Any:
        # Celery 5.5 includes the passwords of failover URLs in `inspect stats`.
        stats = original_info(step, consumer)
        if isinstance(broker := stats["broker"], dict) and broker.get("alternates"):
            broker["alternates"] = [maybe_sanitize_url(url) for url in broker["alternates"]]
        return stats

    Connection.info = info


def _on_worker_init(sender: Any, **_: Any) -> None:
    _workers.add(sender)
    _retries.install(sender.app, current_task_id)


def _on_worker_setup(instance: Any, **_: Any) -> None:
    if instance not in _workers:
        _on_worker_init(instance)


def is_worker_process() -> bool:
    """Return whether this process runs a worker or was forked from one."""
    return bool(_workers)


def is_stopping() -> bool:
    """Return whether the worker has been asked to shut down."""
    state = sys.modules.get("celery.worker.state")
    exit_codes = (getattr(state, name, None) for name in ("should_stop", "should_terminate"))
    return any(code is not None and code is not False for code in exit_codes)


def current_task_id() -> str | None:
    """Return the id of the task that the calling thread runs for a worker, if any."""
    state = sys.modules.get("celery._state")
    task = None if state is None else state.get_current_worker_task()
    return None if task is None or task.request.is_eager else str(task.request.id)


def is_handling_retry() -> bool:
    """Return True while the calling thread handles the exception that ``Task.retry`` raises."""
    exceptions = sys.modules.get("celery.exceptions")
    return exceptions is not None and isinstance(sys.exc_info()[1], exceptions.Retry)


def surviving_tasks(channel: object) -> dict[int, Callable[[], bool]]:
    """Find the tasks of a channel that the worker will finish even though it reconnects.

    Returns:
        For each delivery tag, a function that returns whether the task is still unfinished.
    """
    if not _workers or is_stopping():
        return {}
    from celery.worker.state import active_requests, reserved_requests

    def is_unfinished(request: Any) -> bool:
        return request.time_start is None or request in active_requests

    time.sleep(0)  # Under gevent, this starts the tasks that the pool has just accepted.
    discards = any(_discards_waiting_tasks(worker.pool_cls) for worker in _workers)
    return {
        request.message.delivery_tag: partial(is_unfinished, request)
        for request in tuple(active_requests if discards else reserved_requests)
        if request.message.channel is channel
    }


def _discards_waiting_tasks(pool_class: Any) -> bool:
    """Return whether a reconnect discards the tasks that wait for a free slot in the pool."""
    from celery import VERSION

    # The prefork pool always does. Older versions also kill the gevent timers that wait for a slot.
    return bool(pool_class.uses_semaphore or (pool_class.is_green and VERSION < (5, 6, 1)))
