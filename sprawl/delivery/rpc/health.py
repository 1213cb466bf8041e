"""A partition leader's inputs to a subscription's diagnosis, other than message counts."""

import asyncio
from dataclasses import dataclass, field

from sprawl._native import PartitionStats, Subscription
from sprawl.delivery.rpc.outcomes import Outcomes
from sprawl.limits import PARTITION_STATS_AT_ONCE
from sprawl.predictor.loss import Loss


@dataclass(slots=True, kw_only=True)
class DeliveryHealth:
    """The health of a subscription in the partitions of one leader, or of several.

    ``due_ns`` is when the oldest unsettled message became due: its append time, or the end of its
    publish delay. It is far in the future if there is none. Restored leases began before
    ``loaded_ns``. ``filter_rejections`` counts the messages that the current filter has rejected;
    it is None once that filter has matched one, or if a leader is too old to report it.
    """

    due_ns: int = 2**63 - 1
    loaded_ns: int = 0
    outcomes: Outcomes = field(default_factory=Outcomes)
    imminent_loss: Loss | None = None
    has_invalid_progress: bool = False
    filter_rejections: int | None = None

    async def measure(
        self, native: Subscription, first: int, partitions: list[PartitionStats], now_ns: int
    ) -> None:
        """Add a batch of local partitions that starts at the index ``first``."""
        for one in partitions:
            if one.backlog:
                oldest = one.topic_id, one.partition, one.floor
                if found := native.message_state(oldest, None, None, now_ns):
                    self.has_invalid_progress |= found[0].name == "invalid_progress"
        has_matched, rejections = native.filter_results(first, PARTITION_STATS_AT_ONCE)
        self._add_rejections(None if has_matched else rejections)
        end = first + PARTITION_STATS_AT_ONCE
        while True:
            _, due_ns, first, _ = native.measure_lag(first, end - first)
            self.due_ns = min(self.due_ns, due_ns)
            if first >= min(end, native.partitions_count):
                return
            await asyncio.sleep(0)

    def join(self, other: DeliveryHealth) -> None:
        """Merge in the report of another partition leader."""
        self.due_ns = min(self.due_ns, other.due_ns)
        self.loaded_ns = max(self.loaded_ns, other.loaded_ns)
        self.outcomes.join(other.outcomes)
        losses = filter(None, (self.imminent_loss, other.imminent_loss))
        self.imminent_loss = min(losses, default=None)
        self.has_invalid_progress |= other.has_invalid_progress
        self._add_rejections(other.filter_rejections)

    def _add_rejections(self, count: int | None) -> None:
        known = self.filter_rejections
        self.filter_rejections = None if known is None or count is None else known + count
