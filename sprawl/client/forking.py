"""Reset client state in a forked child.

A child inherits the parent's sockets, event loops, locks and buffered messages, but not its
threads. The parent still owns all of these, so the child must neither use nor finalize them.
"""

import _thread
import codecs
import logging  # noqa: F401 - its fork handler takes a lock that imports need, so must run after ours
import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from types import ModuleType
from typing import Final, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    """An object with state that is valid in one process only."""

    def reset_after_fork(self) -> None:
        """Replace inherited state. Runs in the child before ``fork`` returns."""


_registered: Final[WeakSet[ForkAware]] = WeakSet()
# The thread and the time limit of each operation that a fork should not interrupt.
_guards: Final[dict[object, tuple[int, float]]] = {}
# Held during a fork, so that no such operation starts. gevent does not patch this type.
_fork_lock = _thread.RLock()
_IMPORT_S_MAX: Final = 30.0


def register(instance: ForkAware) -> None:
    """Reset ``instance`` in every child that is forked during its lifetime."""
    _registered.add(instance)


@contextmanager
def delay_fork(limit_s: float = 1.0) -> Iterator[None]:
    """Make a fork in another thread wait up to ``limit_s`` for this block, which may hold locks."""
    token = object()
    with _fork_lock:
        _guards[token] = threading.get_ident(), limit_s
    try:
        yield
    finally:
        _guards.pop(token, None)


def import_safely(name: str) -> ModuleType:
    """Import a module. A child that is forked during an import would deadlock on that module."""
    with delay_fork(_IMPORT_S_MAX):
        return import_module(name)


def _prepare_fork() -> None:
    import ctypes  # noqa: F401 - for the child, where an import can deadlock

    started_s = time.monotonic()
    while True:
        _fork_lock.acquire()
        waited_s, own = time.monotonic() - started_s, threading.get_ident()
        if all(thread == own or waited_s >= limit_s for thread, limit_s in _guards.copy().values()):
            return
        _fork_lock.release()
        time.sleep(0.001)


def _finish_fork() -> None:
    with suppress(RuntimeError):  # An interrupt has ended ``_prepare_fork`` without the lock.
        _fork_lock.release()


def _reset_all() -> None:
    import ctypes

    global _fork_lock  # noqa: PLW0603 - the parent's threads may be waiting for the old one
    _fork_lock = _thread.RLock()
    _guards.clear()
    instances = list(_registered)
    # Leak the inherited state, even past interpreter shutdown. Its finalizers would remove the
    # parent's sockets from the epoll instance that both processes share.
    inherited = [dict(vars(instance)) for instance in instances]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))
    with ExitStack() as resets:  # Runs every reset even if one of them raises.
        for instance in instances:
            resets.callback(instance.reset_after_fork)


# Connecting imports this codec lazily. A child forked during that import would deadlock on it.
codecs.lookup("idna")
os.register_at_fork(before=_prepare_fork, after_in_parent=_finish_fork, after_in_child=_reset_all)
