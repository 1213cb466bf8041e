"""Choose the order in which a pull queries partition leaders. No I/O.

Leaders go first in round-robin order. While pulls are concurrent, one with a backlog stays first for
a time slice, so that their acks reach the same leader and share its commits.
"""

import math
from collections import deque
from collections.abc import Mapping
from typing import Final

from sprawl.model import Slots

Leader = tuple[str | None, Slots]
"""A node id, and the slots of the subscription that it leads."""

LOCAL: Final[Leader] = (None, 0)
"""Stands for the owner's own partitions."""

TIME_SLICE_S: Final = 0.05
"""Shorter than ``SHARD_SLOW_PULL_S``, so that a webhook's next pull avoids a stalled leader."""

# How long time slices stay in use after two pulls have overlapped.
_CONCURRENCY_WINDOW_S: Final = 1.0


class PullRotation:
    """The order of one subscription's leaders. With a ``slice_s`` of 0, every pull rotates it."""

    def __init__(self, slice_s: float) -> None:
        self.pulls_in_flight = 0
        """The number of pulls that are waiting for a leader. The caller updates it."""
        self._slice_s: Final = slice_s
        self._offset = 0
        self._preferred: Leader | None = None
        self._responded_s = self._rotated_s = self._overlapped_s = -math.inf

    def order(
        self, leaders: Mapping[str | None, Slots], marked: Slots, now_s: float
    ) -> tuple[deque[Leader], bool]:
        """Return the leaders to query, and whether this pull has rotated the order.

        ``marked`` has the slots that may have messages and are not being pulled from.
        """
        if self.pulls_in_flight:
            self._overlapped_s = now_s
        is_concurrent = now_s - self._overlapped_s < _CONCURRENCY_WINDOW_S
        is_responsive = now_s - self._responded_s < self._slice_s
        preferred = self._preferred if is_concurrent and is_responsive else None
        order = deque(one for one in leaders.items() if one[1] & marked or one == preferred)
        order.appendleft(LOCAL)
        if preferred is not None and preferred in order and now_s - self._rotated_s < self._slice_s:
            order.rotate(-order.index(preferred))
            return order, False
        self._offset += 1
        self._rotated_s = now_s
        order.rotate(self._offset)
        return order, True

    def record(self, leader: Leader, now_s: float, *, has_backlog: bool, has_rotated: bool) -> None:
        """Record the result of a pull. Other pulls follow it only once its leader has responded."""
        if has_backlog and (has_rotated or leader == self._preferred):
            self._preferred, self._responded_s = leader, now_s
        elif leader == self._preferred:
            self._preferred = None
