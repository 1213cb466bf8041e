"""Suspend the threads of background event loops before the interpreter is finalized.

Python stops a daemon thread when it next takes the GIL. uvloop takes it with ``PyGILState_Ensure``,
which crashes on Python 3.14 once the interpreter is gone. Any timer or socket event could cause that.
"""

import asyncio
import atexit
import threading
import time
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

_WAIT_S_MAX: Final = 2.0
_POLL_S: Final = 0.005

_loops: Final[WeakKeyDictionary[threading.Thread, asyncio.AbstractEventLoop]] = WeakKeyDictionary()


def suspend_at_exit(thread: threading.Thread, loop: asyncio.AbstractEventLoop) -> None:
    """Block ``thread``, which runs ``loop``, after the last exit handler."""
    if not isinstance(loop, asyncio.BaseEventLoop):  # The standard library's loops are safe.
        _loops[thread] = loop


def _suspend(thread: threading.Thread, loop: asyncio.AbstractEventLoop, deadline_s: float) -> None:
    is_suspended = threading.Event()

    def block() -> None:
        is_suspended.set()
        threading.Event().wait()

    with suppress(RuntimeError):  # The loop has closed.
        loop.call_soon_threadsafe(block)
    while thread.is_alive() and time.monotonic() < deadline_s and not is_suspended.wait(_POLL_S):
        pass


class _LastExitHandler:
    """Acts when ``atexit`` drops its handlers, because those that run after this one may publish."""

    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            deadline_s = time.monotonic() + _WAIT_S_MAX
            for thread, loop in list(_loops.items()):
                if thread.is_alive():  # In a forked child, the loop belongs to the parent.
                    _suspend(thread, loop, deadline_s)


atexit.register(_LastExitHandler())
