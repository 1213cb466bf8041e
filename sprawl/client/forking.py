"""Reset client state in a forked child.

A child inherits the parent's sockets, event loops, locks and buffered messages, but not its
threads. The parent still owns all of these, so the child must neither use nor finalize them.
"""

import ctypes
import os
from typing import Final, Protocol
from weakref import WeakSet


class ForkAware(Protocol):
    """An object with state that is valid in one process only."""

    def reset_after_fork(self) -> None:
        """Replace inherited state. Runs in the child before ``fork`` returns."""


_registered: Final[WeakSet[ForkAware]] = WeakSet()


def register(instance: ForkAware) -> None:
    """Reset ``instance`` in every child that is forked during its lifetime."""
    _registered.add(instance)


def _reset_all() -> None:
    instances = list(_registered)
    # Leak the inherited state, even past interpreter shutdown. Its finalizers would remove the
    # parent's sockets from the epoll instance that both processes share.
    inherited = [dict(vars(instance)) for instance in instances]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))
    for instance in instances:
        instance.reset_after_fork()


os.register_at_fork(after_in_child=_reset_all)
