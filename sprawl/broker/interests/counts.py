"""Count a partition's messages, and those that a consumer has not read."""

from collections.abc import Sequence
from typing import Final, Self

from msgspec import Struct

from sprawl._native import Engine
from sprawl.broker.interests.model import Range, intersect_ranges, subtract_ranges
from sprawl.broker.operations.requests.previews import END, Bounds
from sprawl.delivery.state.records import Partition
from sprawl.delivery.subscriptions.live import LiveSubscription

# The unsettled messages per state that a backlog lists. Later offsets count as unsettled.
_LISTED_MESSAGES_MAX: Final = 1_000


class Messages(Struct, frozen=True):
    """The messages of a local partition. ``cloud_error`` is as in ``LogPartitions.count_messages``."""

    engine: Engine
    partition: Partition
    cloud_error: int = 0

    def count(self, *ranges: Range) -> Bounds:
        """Count the messages in sorted, disjoint ranges."""
        return Bounds(
            *self.engine.partitions.count_messages(self.partition, ranges, self.cloud_error)
        )


class Backlog(Struct, frozen=True):
    """The ranges that contain a consumer's unread messages in a partition.

    With ``is_contiguous``, every message in them is unread. Otherwise ``total`` is their number,
    or None if that is unknown.
    """

    messages: Messages
    ranges: Sequence[Range]
    is_contiguous: bool = True
    total: int | None = None

    @classmethod
    def whole(cls, messages: Messages) -> Self:
        """Return the backlog of a consumer that has read nothing."""
        return cls(messages, [(0, END)])

    @classmethod
    def of_subscription(cls, messages: Messages, live: LiveSubscription, offsets: Range) -> Self:
        """Return the backlog of a loaded subscription, given the partition's stable offsets."""
        partition, (start, end) = messages.partition, offsets
        first = max(live.native.kept_from(partition) or 0, start)
        settled, _ = live.native.settled_ranges(partition, first, _LISTED_MESSAGES_MAX)
        ranges = subtract_ranges([(first, end)], settled, end)
        total, is_exact = live.native.backlog_in(partition) or (0, False)
        # A backlog includes what the filter has not examined, and the leases of removed messages.
        is_exact &= not live.config.headers and total <= messages.count(*ranges).most
        return cls(messages, ranges, is_contiguous=False, total=total if is_exact else None)

    def without(self, offset: int) -> Backlog:
        """Return the backlog once the message at ``offset`` is settled."""
        ranges = subtract_ranges(self.ranges, [(offset, offset + 1)], END)
        return Backlog(self.messages, ranges, is_contiguous=False)

    def count(self, start: int, end: int) -> Bounds:
        """Count the unread messages from offset ``start`` up to ``end``."""
        inside = self.messages.count(*intersect_ranges(self.ranges, [(start, end)]))
        if self.is_contiguous or not inside.most:
            return inside
        if self.total is None:
            return Bounds(0, inside.most)
        # The ranges can have settled messages, such as cancelled ones that no pull has reached.
        others = subtract_ranges(self.ranges, [(start, end)], END)
        most = min(inside.most, self.total)
        return Bounds(min(max(self.total - self.messages.count(*others).most, 0), most), most)
