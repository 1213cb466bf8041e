"""Deliver SIGTERM and SIGINT to every worker that runs in the main thread."""

import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

_callbacks: Final[list[Callable[[], object]]] = []
_previous_handlers: Final[dict[int, Any]] = {}


@contextmanager
def on_stop_signal(callback: Callable[[], object]) -> Iterator[None]:
    """Call ``callback`` on each stop signal. Has no effect outside the main thread.

    Blocks may overlap in any order. The last one to end restores the previous signal handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _callbacks.append(callback)
    if len(_callbacks) == 1:
        for number in (signal.SIGTERM, signal.SIGINT):
            if signal.getsignal(number) not in (signal.SIG_IGN, None):
                _previous_handlers[number] = signal.signal(number, _dispatch)
    try:
        yield
    finally:
        if callback in _callbacks:
            _callbacks.remove(callback)
        if not _callbacks:
            _restore()


def is_raised_by_signal(error: BaseException) -> bool:
    """Return whether a signal handler of the application may have raised ``error``.

    Python raises such an exception in whichever code the main thread is running.
    """
    if isinstance(error, KeyboardInterrupt):
        return signal.getsignal(signal.SIGINT) is not _dispatch
    handlers = {getattr(signal.getsignal(n), "__code__", None) for n in signal.valid_signals()}
    return isinstance(error, SystemExit) and any(
        frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _dispatch(_number: int, _frame: FrameType | None) -> None:
    for callback in _callbacks:
        callback()


def _restore() -> None:
    _callbacks.clear()
    while _previous_handlers:
        signal.signal(*_previous_handlers.popitem())


# A process that a handler forks, such as a multiprocessing worker, must still exit on SIGTERM.
os.register_at_fork(after_in_child=_restore)
