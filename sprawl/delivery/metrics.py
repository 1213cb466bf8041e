"""Node-wide subscription counters and gauges."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from sprawl.clock import SECOND_NS
from sprawl.delivery.live import LiveSubscription
from sprawl.delivery.records import (
    Records,
)
from sprawl.limits import (
    PULL_PARTITIONS_MAX,
)
from sprawl.model import COORDINATOR_SLOT

_COUNTED: Final = (
    "subscription_deliveries",
    "subscription_acks",
    "subscription_nacks",
    "subscription_expired_leases",
    "subscription_dead_letters",
    "subscription_lost_messages",
    "subscription_dropped_messages",
    "subscription_blocked_pulls",
)
TICKS_PER_S: Final = 10
"""How often subscription maintenance runs."""

# Number of partitions whose backlog is summed per tick.
_BACKLOGS_MAX: Final = PULL_PARTITIONS_MAX // TICKS_PER_S


class DeliveryMetrics:
    """Aggregates the counters of all subscriptions on a node."""

    def __init__(self, records: Records, now_ns: Callable[[], int]) -> None:
        self._records: Final = records
        self._now_ns: Final = now_ns
        self.counters: Final = dict.fromkeys((*_COUNTED, "subscription_disconnects"), 0)
        """Totals since startup, by metric name."""
        self.in_flight = 0
        self.backlog = 0
        self._delivered: Counter[int] = Counter()

    def collect(self, live: LiveSubscription) -> None:
        """Add a subscription's activity since the last call to the node-wide metrics."""
        in_flight = live.native.in_flight_count
        self.in_flight += in_flight - live.in_flight_count
        live.in_flight_count = in_flight
        counts = live.native.take_counts()
        if any(counts):
            self._count_delivered(live, counts[0])
            for name, count in zip(_COUNTED, counts, strict=True):
                self.counters[name] += count

    def retire(self, live: LiveSubscription) -> None:
        """Collect a subscription's final counts and remove it from the in-flight gauge."""
        self.collect(live)
        self.in_flight -= live.in_flight_count

    def take_delivered(self) -> Mapping[int, int]:
        """Return and reset the number of delivered messages per slot."""
        delivered, self._delivered = self._delivered, Counter()
        return delivered

    def sum_backlogs(self, loaded: Collection[LiveSubscription]) -> Iterator[None]:
        """Recompute the total backlog once a second, in steps of a bounded number of partitions."""
        while True:
            began_ns = self._now_ns()
            backlog, visited = 0, 0
            for live in tuple(loaded):
                count = live.native.partitions_count
                for first in range(0, count or 1, _BACKLOGS_MAX):
                    backlog += live.native.backlog(first, _BACKLOGS_MAX)
                    visited += 1 + min(count - first, _BACKLOGS_MAX)
                    if visited >= _BACKLOGS_MAX:
                        visited = 0
                        yield
            self.backlog = backlog
            yield
            while self._now_ns() - began_ns < SECOND_NS:
                yield

    def _count_delivered(self, live: LiveSubscription, count: int) -> None:
        """Attribute deliveries evenly to the slots that served them, for load balancing."""
        own = live.slot if self._records.in_slots else COORDINATOR_SLOT
        slots = (live.native.slots if live.revision and count else None) or [own]
        each, rest = divmod(count, len(slots))
        for at, slot in enumerate(slots if each else slots[:rest]):
            self._delivered[slot] += each + (at < rest)
