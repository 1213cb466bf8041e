"""Estimate each peer's latency, to choose a replica for reads. No clock or I/O.

A peer that does not respond or is out of sync has no estimate.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from sprawl.cluster.load import DELIVERY_WORK, Load, projected_utilization, work

if TYPE_CHECKING:
    from sprawl._native import SlotTable

# The weight of the newest round trip in the moving average.
_NEWEST_WEIGHT: Final = 1 / 3
# Latency grows as idle CPU shrinks. Above this utilization all nodes count as equally busy, and the
# number of requests in flight is the better signal.
_BUSY_MAX: Final = 0.8


class Latencies:
    """Node ``me``'s latency estimates, from each peer's round-trip time and utilization."""

    def __init__(self, me: str) -> None:
        self._me: Final = me
        self._smoothed_ln_round_trip_s: dict[str, float] = {}
        self.expected: Mapping[str, int] = {}
        """The expected latency in nanoseconds, by node id."""

    def update(self, loads: Mapping[str, Load], table: SlotTable) -> None:
        """Update the latency estimates from load reports, dropping nodes without one."""
        others = {
            node_id: load
            for node_id, load in loads.items()
            if node_id != self._me and load.round_trip_s
        }
        # Average the logarithms, so that one slow response has little effect.
        trips = {
            node_id: math.log(max(load.round_trip_s, 1e-6)) for node_id, load in others.items()
        }
        self._smoothed_ln_round_trip_s = {
            node_id: trip
            + (self._smoothed_ln_round_trip_s.get(node_id, trip) - trip) * (1 - _NEWEST_WEIGHT)
            for node_id, trip in trips.items()
        }
        self.expected = {
            node_id: round(
                1e9
                * math.exp(self._smoothed_ln_round_trip_s[node_id])
                / (1 - _peak_cpu_utilization(node_id, load, table))
            )
            for node_id, load in others.items()
            if load.is_in_sync
        }


def _peak_cpu_utilization(node_id: str, load: Load, table: SlotTable) -> float:
    """Return a node's CPU utilization as a fraction, scaled up to its forecast peak load."""
    led = [entry for entry in load.slots if table.leader_id(entry.slot) == node_id]
    now = (
        work(load.appended_per_s, load.appended_bytes_per_s) + load.delivered_per_s * DELIVERY_WORK
    )
    more = sum(max(entry.peak - entry.work, 0.0) for entry in led)
    percent = load.cpu_percent if load.utilization_percent is None else load.utilization_percent
    return min(projected_utilization(percent, now, more) / 100, _BUSY_MAX)
