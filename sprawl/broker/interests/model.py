"""The interests in a partition, and what retention may remove given them. Does no I/O."""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct

from sprawl.delivery.state.records import Partition

Range = tuple[int, int]
"""The offsets from a start up to an exclusive end."""


class Interest(Struct, frozen=True, array_like=True):
    """The messages of a partition that one consumer, or its delays, failures or transactions need.

    A ``failure`` is a message that waits for a retry or for its dead letter. An ``unmatched`` one
    was rejected by the filter of every worker.

    - ``name``: the subscription or the group; empty for the other kinds.
    - ``offset``: the first offset that it needs. None means unknown, which keeps every message.
    - ``count``: an upper bound on the messages that it needs, or a lower one if they are unmatched.
      Only ``Interests.of_topic`` sets it.
    - ``release_start``: the offset from which a subscription's acknowledgements can cause a removal.
      None for an interest that can only delay one.
    - ``holds_retention``: whether it also suspends the topic's age, size and count limits.
    """

    kind: Literal["subscription", "group", "delay", "failure", "transaction", "unmatched"]
    name: str
    offset: int | None
    count: int = 0
    release_start: int | None = None
    holds_retention: bool = False


class PartitionInterests(Struct, frozen=True, array_like=True):
    """The interests in a partition whose messages have the offsets from ``start`` up to ``end``.

    ``has_all_groups`` is False if the group coordinators were not asked, or one did not respond.
    """

    partition: Partition
    start: int
    end: int
    interests: list[Interest]
    has_all_groups: bool = False

    @property
    def is_complete(self) -> bool:
        """Whether every interest and its offset are known."""
        return self.has_all_groups and all(one.offset is not None for one in self.interests)

    @property
    def settled_offset(self) -> int | None:
        """The offset below which all subscriptions have settled; None if unknown or there are none."""
        offsets = [one.offset for one in self.interests if one.kind == "subscription"]
        return None if None in offsets else min((one or 0 for one in offsets), default=None)

    @property
    def release_start(self) -> int | None:
        """The first offset that acknowledged retention can remove, or None if it removes nothing."""
        starts = (one.release_start for one in self.interests)
        return min((one for one in starts if one is not None), default=None)

    @property
    def settled_end(self) -> int:
        """The end of the released prefix that the subscriptions and transactions do not need.

        It is an upper bound for ``removable_end`` that needs no other node.
        """
        if (first := self.release_start) is None or first > self.start:
            return self.start
        return max(self.start, self.needed_from("subscription", "transaction"))

    @property
    def removable_end(self) -> int:
        """The log start offset that acknowledged retention calls for."""
        return max(self.start, min(self.settled_end, self.needed_from("group", "unmatched")))

    def held_from(self, *, includes_temporary: bool) -> int:
        """Return the first offset that the age, size and count limits must keep, or else ``end``.

        The holds of delays, failures and transactions are temporary.
        """
        holds = (one for one in self.interests if includes_temporary or one.kind == "subscription")
        return min([self.end, *(one.offset or 0 for one in holds if one.holds_retention)])

    def needed_from(self, *kinds: str) -> int:
        """Return the first offset that an interest of these kinds may need, or else ``end``."""
        if "group" in kinds and not self.has_all_groups:
            return 0
        return min([self.end, *(one.offset or 0 for one in self.interests if one.kind in kinds)])


def intersect_ranges(left: Sequence[Range], right: Sequence[Range]) -> list[Range]:
    """Return the offsets that are in both lists of sorted, disjoint ranges."""
    common, at_left, at_right = [], 0, 0
    while at_left < len(left) and at_right < len(right):
        (left_start, left_end), (right_start, right_end) = left[at_left], right[at_right]
        if (start := max(left_start, right_start)) < (end := min(left_end, right_end)):
            common.append((start, end))
        at_left += left_end <= right_end
        at_right += right_end <= left_end
    return common


def subtract_ranges(ranges: Sequence[Range], others: Sequence[Range], end: int) -> list[Range]:
    """Return the offsets below ``end`` that are only in ``ranges``. Both lists are sorted."""
    starts, ends = [0, *(stop for _, stop in others)], [*(start for start, _ in others), end]
    return intersect_ranges(ranges, list(zip(starts, ends, strict=True)))
