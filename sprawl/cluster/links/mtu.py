"""Detect the networks that pass only small packets."""

import logging
from typing import Final

from sprawl.cluster.links.connection import MTU_HINT
from sprawl.common.model import short_id

_log: Final = logging.getLogger("sprawl.links")

# The shortest interval between MTU probes of the established links.
_MTU_PROBE_INTERVAL_S: Final = 5.0
# A single probe can also be lost to a crash or a partition.
_LOST_PROBES_MIN: Final = 2


class MtuProbes:
    """Limits the rate of probes, and counts those that were lost on the way to unlinked peers."""

    def __init__(self) -> None:
        self.lost_counts: Final[dict[str, int]] = {}
        self._next_probe_s = 0.0

    @property
    def failures(self) -> tuple[str, ...]:
        """Peers without a link because only small packets pass."""
        return tuple(
            sorted(name for name, count in self.lost_counts.items() if count >= _LOST_PROBES_MIN)
        )

    def start_round(self, now_s: float) -> bool:
        """Return True if the established links may be probed again, and start the next interval."""
        if now_s < self._next_probe_s:
            return False
        self._next_probe_s = now_s + _MTU_PROBE_INTERVAL_S
        return True

    def record_loss(self, node_id: str) -> None:
        """Count a lost probe, and warn once it has recurred."""
        self.lost_counts[node_id] = count = self.lost_counts.get(node_id, 0) + 1
        if count == _LOST_PROBES_MIN:
            _log.warning("No link to node %s: %s", short_id(node_id), MTU_HINT)
