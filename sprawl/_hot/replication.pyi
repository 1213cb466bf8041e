"""Decides when replication messages are sent, and runs the steady state without Python."""

import asyncio
from collections.abc import Callable
from typing import Protocol, final, type_check_only

from sprawl._hot.commits import CommitNotifier
from sprawl._native import Dispatcher

@type_check_only
class _Replicator(Protocol):
    """A ``Replicator``. The scheduler also uses its ``context``, ``streams`` and ``barrier``."""

    @property
    def dispatcher(self) -> Dispatcher: ...
    @property
    def has_unfinished_work(self) -> bool: ...
    def handle_events(self) -> None: ...
    def flush(self, *, send_commits: bool = False) -> bool: ...

@final
class FlushScheduler:
    """Flushes one node's replication traffic.

    ``after_full_flush`` follows each ``Replicator.flush``. ``end_idle`` is called for the first
    activity after more than ``REPLICA_IDLE_TICKS`` idle ticks.
    """

    idle_ticks: int
    """Consecutive ticks without activity. The driver counts them, and activity resets them."""

    def __init__(
        self,
        replicator: _Replicator,
        log: CommitNotifier,
        loop: asyncio.AbstractEventLoop,
        *,
        after_full_flush: Callable[[], None],
        end_idle: Callable[[], None],
    ) -> None: ...
    def record_activity(self) -> None:
        """Reset ``idle_ticks``."""

    def changed(self) -> None:
        """Record activity and schedule a full flush. Call this after each input of the replicator."""

    def schedule_full_flush(self) -> None:
        """Schedule ``Replicator.flush``, at most once per iteration of the event loop."""

    def on_dispatched(self, has_appended: bool, has_events: bool) -> None:
        """Follow up on the messages that a link has passed straight to the dispatcher."""

    def on_log_progress(self) -> None:
        """Flush after an append, an ack or an fsync, unless that can wait for the running fsync."""
