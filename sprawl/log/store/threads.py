"""The threads that write the log and run Raft, and the calls in which they block.

The whole-node simulation replaces them, to run the same loops on a virtual clock.
"""

import queue
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, Protocol

from sprawl._native import CommitSignal, ExtentWriter


class _BlockingSource[Commit](Protocol):
    def wait_for_commit(self, signal: CommitSignal, bytes_max: int, timeout_s: float) -> Commit:
        """See ``committer.CommitSource``."""


class Threads:
    """Operating system threads."""

    def new_thread(self, name: str, work: Callable[[], object]) -> threading.Thread:
        """Return a daemon thread that has not been started."""
        return threading.Thread(target=work, name=name, daemon=True)

    def new_event(self) -> threading.Event:
        """Return an event on which such a thread can wait."""
        return threading.Event()

    def new_queue(self) -> queue.SimpleQueue[Any]:
        """Return a queue on which such a thread can wait."""
        return queue.SimpleQueue()

    def new_commit_signal(self) -> CommitSignal:
        """Return the signal that ends ``wait_for_commit``."""
        return CommitSignal()

    def wait_for_commit[Commit](
        self,
        source: _BlockingSource[Commit],
        signal: CommitSignal,
        bytes_max: int,
        timeout_s: float,
    ) -> Commit:
        """Block in the native commit loop of ``source``."""
        return source.wait_for_commit(signal, bytes_max, timeout_s)

    def wait_until_file_is_needed(self, writer: ExtentWriter, timeout_s: float) -> None:
        """Block until ``writer`` requests its next file or is interrupted."""
        writer.wait_until_file_is_needed(timeout_s)


current_threads: Final = ContextVar("current_threads", default=Threads())  # noqa: B039 # stateless
"""The threads of the running node, which ``run_node`` takes from its ``Platform``."""
