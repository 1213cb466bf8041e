"""Passes each finished commit to the components that wait for it."""

import asyncio
from collections.abc import Callable
from typing import Protocol, final, type_check_only

from typing_extensions import disjoint_base

from sprawl._hot.listener import Listener
from sprawl._native import CommitSignal

@type_check_only
class _StallDetector(Protocol):
    progress_at_s: float

@type_check_only
class _Sealer(Protocol):
    @property
    def sealed_lsn(self) -> int: ...
    @property
    def window_bytes(self) -> int: ...
    def seal_if_full(self) -> None: ...

@type_check_only
class _DiskLimit(Protocol):
    next_check_lsn: int

@type_check_only
class _Maintenance(Protocol):
    @property
    def limit(self) -> _DiskLimit: ...
    def maintain_early(self) -> None: ...

@final
class CommitReporter:
    """Reports the commit thread's results on the event loop, in log order."""

    is_stopped: bool
    """Set after a failure, from which no commit may be reported."""

    def __init__(self, signal: CommitSignal, on_durable: Callable[[int, int], None]) -> None: ...
    def poll(self) -> None:
        """Report the newest commit that native code has written."""

    def report(self, end_lsn: int, tick: int) -> None:
        """Call ``on_durable``, unless a later commit has already been reported."""

@disjoint_base
class CommitNotifier:
    """Notifies the listener, replication, the sealer and maintenance of the log's progress."""

    on_progress: Callable[[], None] | None
    """Called after every append and after every sync. Replication sets it."""

    def __init__(self, synced_lsn: int, stall_detector: _StallDetector) -> None: ...
    @property
    def synced_lsn(self) -> int: ...
    @property
    def _waiters(self) -> list[tuple[int, asyncio.Future[None]]]:
        """The futures to resolve, each with the position that it waits for."""

    def connect(
        self,
        *,
        listener: Listener,
        wake_committer: Callable[[], None],
        sealer: _Sealer,
        maintenance: _Maintenance,
    ) -> None:
        """Set the components to notify. Call this before the committer starts."""

    def schedule_tick(self) -> None:
        """End the current tick soon, so that the entries appended in it are committed."""

    def on_appended(self) -> None:
        """Start replicating and syncing the tick that has just ended."""

    def on_durable(self, end_lsn: int, mark: int) -> None:
        """Record that the log is synced up to ``end_lsn`` and commit sequence ``mark``."""

    def on_replicated(self, woken: list[int]) -> None:
        """Wake the readers of the ``woken`` partitions, and recheck requests awaiting a commit."""
