"""Make msgspec's typed decoding safe on any thread.

msgspec builds a class's type information on first use, and publishes it before it is complete. A
second thread that decodes the class meanwhile crashes the process (seen in 0.22).
"""

import os
import threading
from typing import Final

import msgspec

_prepared_types: Final[set[object]] = set()
_lock = threading.RLock()


def _reset_lock() -> None:
    global _lock  # noqa: PLW0603
    _lock = threading.RLock()


if hasattr(os, "register_at_fork"):
    # The thread that holds the lock does not exist in the child.
    os.register_at_fork(after_in_child=_reset_lock)


def prepared[T](kind: T) -> T:
    """Return the type ``kind`` once msgspec has built its information, and that of nested types.

    Wrap the type of every ``decode`` or ``convert`` call in this, or use a module-level decoder.
    """
    if kind not in _prepared_types:
        with _lock:
            msgspec.msgpack.Decoder(kind)
            _prepared_types.add(kind)
    return kind
