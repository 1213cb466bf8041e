"""Reset client state in a forked child.

A child inherits the parent's sockets, event loops, locks and buffered messages, but not its
threads. The parent still owns all of these, so the child must neither use nor finalize them.
"""

import codecs
import ctypes
import os
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    """An object with state that is valid in one process only."""

    def reset_after_fork(self) -> None:
        """Replace inherited state. Runs in the child before ``fork`` returns."""


_registered: Final[WeakSet[ForkAware]] = WeakSet()
# The thread of each operation that a fork should not interrupt.
_guards: Final[dict[object, int]] = {}
_FORK_DELAY_S_MAX: Final = 1.0


def register(instance: ForkAware) -> None:
    """Reset ``instance`` in every child that is forked during its lifetime."""
    _registered.add(instance)


@contextmanager
def delay_fork() -> Iterator[None]:
    """Make a fork in another thread wait briefly for this block, which may hold libc locks."""
    token = object()
    _guards[token] = threading.get_ident()
    try:
        yield
    finally:
        _guards.pop(token, None)


def _wait_for_guards() -> None:
    deadline_s = time.monotonic() + _FORK_DELAY_S_MAX
    while set(_guards.values()) - {threading.get_ident()} and time.monotonic() < deadline_s:
        time.sleep(0.001)


def _reset_all() -> None:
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
os.register_at_fork(before=_wait_for_guards, after_in_child=_reset_all)
