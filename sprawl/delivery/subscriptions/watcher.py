"""How a subscription learns of new topics, messages and commits."""

from collections.abc import Callable
from typing import Final, Protocol

from sprawl._native import Subscription


class Watcher(Protocol):
    """Notifies readers of new records and commits, and performs their disk reads."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Call ``callback`` once per tick in which the reader has new data."""

    def suspend(self, reader: object) -> None:
        """Suspend the reader's callbacks until ``resume``. Does nothing if it is not watched."""

    def resume(self, reader: object) -> None:
        """Resume the reader's callbacks."""

    def unwatch(self, reader: object) -> None:
        """Stop watching the reader."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Start the disk read that the reader needs, and pass its success to ``callback``.

        Returns False if no read is needed.
        """

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        """Call ``callback(True)`` once all writes up to commit sequence ``mark`` are durable.

        Passes False after a leader change or timeout. ``is_patient`` disables the timeout.
        """


class TopicWatch:
    """A reader that passes new topics to a shard or retention hold, and is never woken.

    Neither has waiting consumers, and watching a remote partition causes traffic from its leader.
    """

    __slots__ = ("_native", "awaited", "handles")

    def __init__(self, native: Subscription) -> None:
        self._native: Final = native
        self.awaited: Final = native.awaited
        self.handles: Final[list[int]] = []

    def adopt(self, topics: list[int]) -> list[int]:
        """Add the matching topics, and return no partition handles to watch."""
        self._native.adopt(topics)
        return []
