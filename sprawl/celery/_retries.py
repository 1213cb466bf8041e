"""Make ``Task.retry()`` wait for the broker. Celery drops a task whose retry it cannot publish."""

import mmap
import time
from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from kombu.exceptions import OperationalError

from sprawl.client._logging import get_logger
from sprawl.errors import SprawlError

# How long any publish from a task waits, even during a shutdown.
TASK_WAIT_S: Final = 30.0
_RECONNECT_PAUSE_S: Final = 1.0

# Shared memory, because Celery does not tell its pool processes about a warm shutdown.
_shutdown_flag: mmap.mmap | None = None
_log: Final = get_logger("sprawl.celery")


def install(worker: Any, current_task_id: Callable[[], str | None]) -> None:
    """Prepare a worker and its app, before the pool forks.

    The publisher waits once it has the message. Before that, Kombu may have to connect and declare
    the queue, which this wrapper repeats.
    """
    from celery.signals import worker_shutting_down

    global _shutdown_flag  # noqa: PLW0603
    _shutdown_flag = mmap.mmap(-1, 1)
    worker_shutting_down.connect(_on_shutdown)
    original, original_close = worker.app.send_task, worker.signal_consumer_close

    def signal_consumer_close() -> None:
        _on_shutdown()  # An embedded worker does not send ``worker_shutting_down``.
        original_close()

    @wraps(original)
    def send_task(*arguments: Any, **options: Any) -> Any:
        task_id = options.get("task_id")
        if not task_id or task_id != current_task_id():
            return original(*arguments, **options)
        deadline_s, has_warned = time.monotonic() + TASK_WAIT_S, False
        while True:
            try:
                return original(*arguments, **options)
            except (OperationalError, SprawlError) as error:
                if not _is_retryable(error) or is_abandoned(deadline_s):
                    raise
                if not has_warned:
                    has_warned = True
                    _log.warning("A task is waiting to connect: %s", error)
            time.sleep(_RECONNECT_PAUSE_S)

    worker.app.send_task, worker.signal_consumer_close = send_task, signal_consumer_close


def is_abandoned(deadline_s: float) -> bool:
    """Return whether a retry must fail: its deadline has passed and the worker is shutting down."""
    return _shutdown_flag is not None and _shutdown_flag[0] == 1 and time.monotonic() >= deadline_s


def _on_shutdown(**_: Any) -> None:
    if _shutdown_flag is not None:
        _shutdown_flag[0] = 1


def _is_retryable(error: BaseException | None) -> bool:
    while isinstance(error, OperationalError):
        error = error.__cause__
    return isinstance(error, SprawlError) and error.retryable
