"""What remote reads need from the HTTP listener."""

from collections.abc import Callable
from typing import Protocol


class Listener(Protocol):
    """Wakes readers and resumes blocked requests."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Call ``callback`` when one of the partitions in ``reader.handles`` has new data."""

    def unwatch(self, reader: object) -> None:
        """Stop notifying ``reader``."""

    def schedule_tick(self) -> None:
        """End the current tick soon, which wakes readers."""

    def retry_leaderless(self) -> None:
        """Retry the requests that wait for a leader or for its offsets."""

    def use_remote_reads(
        self,
        send_requests: Callable[[], None],
        read_remote: Callable[[object, Callable[[bool], None]], bool],
    ) -> None:
        """Call ``send_requests`` after each tick, and try ``read_remote`` before a disk read."""
