"""Watch for new topics without watching for new messages."""

from typing import Final

from sprawl._native import Subscription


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
