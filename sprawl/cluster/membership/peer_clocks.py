"""Track the round-trip time and clock offset of peers, and detect a wrong local clock."""

import logging
from collections.abc import Collection, Mapping
from statistics import median_low
from typing import Final, NamedTuple

from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.limits import CLOCK_DIFFERENCE_S_MAX, CLOCK_STEP_S_MAX
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.cluster")

# The number of peers that this node compares its clock with.
_REFERENCES_COUNT: Final = 7


class Timing(NamedTuple):
    """The duration of a request, and how far the peer's clock is ahead of this node's."""

    round_trip_s: float
    clock_ahead_s: float

    @classmethod
    def measure(cls, sent_ns: int, peer_ns: int, received_ns: int) -> Timing:
        """Assume that the peer read its clock halfway through the request."""
        trip_ns = received_ns - sent_ns
        ahead_ns = peer_ns - sent_ns - trip_ns // 2
        return cls(round(trip_ns / SECOND_NS, 6), round(ahead_ns / SECOND_NS, 3))

    @property
    def is_far(self) -> bool:
        """Whether the clocks differ by so much that one of the two nodes must not lead."""
        return abs(self.clock_ahead_s) > CLOCK_STEP_S_MAX


def cluster_offset_s(offsets_s: Mapping[str, float], voters: Collection[str]) -> float | None:
    """Return how far the cluster's time is ahead of a starting node's, or None without a quorum.

    ``offsets_s`` has the offset of each node that responded, including the starting one. The lower
    median ignores a wrong minority and, of two times, picks the one that ends no TTL early.
    """
    if 2 * sum(name in offsets_s for name in voters) <= len(voters):
        return None
    return median_low(offsets_s.values())


class PeerClocks:
    """The latest timing of each connected peer."""

    def __init__(self) -> None:
        self.round_trips_s: Final[dict[str, float]] = {}
        """The shorter of each peer's last two round trips, which discounts a single slow one."""
        # Ordered from the oldest measurement to the newest.
        self._timings: Final[dict[str, Timing]] = {}
        self._throttle: Final = LogThrottle()

    @property
    def references(self) -> list[str]:
        """The most recently measured peers."""
        return list(self._timings)[-_REFERENCES_COUNT:]

    @property
    def is_local_clock_wrong(self) -> bool:
        """Whether this node's clock is far from that of most references."""
        are_far = [self._timings[name].is_far for name in self.references]
        return len(are_far) > 1 and 2 * sum(are_far) > len(are_far)

    def record(self, node_id: str, timing: Timing, now_s: float) -> bool:
        """Store a measurement, and log a skewed clock. Return True if either clock has jumped."""
        before = self._timings.pop(node_id, timing)
        self._timings[node_id] = timing
        self.round_trips_s[node_id] = min(before.round_trip_s, timing.round_trip_s)
        ahead_s = timing.clock_ahead_s
        differs = abs(ahead_s) > CLOCK_DIFFERENCE_S_MAX
        if differs and self._throttle.should_log("clock", node_id, now_s):
            _log.warning(
                "The clock of node %s is %.0f s %s that of this node: timestamps and TTLs "
                "follow the slot leader's clock; correct the wrong clock",
                node_id,
                abs(ahead_s),
                "ahead of" if ahead_s > 0 else "behind",
            )
        return timing.is_far != before.is_far

    def forget(self, node_id: str) -> None:
        """Drop the measurements of a disconnected peer."""
        self._timings.pop(node_id, None)
        self.round_trips_s.pop(node_id, None)
