"""Lifeguard's dynamic suspicion timeout and local health multiplier.

Each further accuser shortens a suspicion, but never below its minimum. See Dadgar, Phillips,
Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2018.
"""

import math
from collections.abc import Iterable

from sprawl.limits import GOSSIP_ACCUSERS_MAX, GOSSIP_STRETCH_MAX


class Suspicion:
    """The timeout of a suspected member. ``needed_count`` confirmations cut it to ``min_ns``."""

    def __init__(self, now_ns: int, min_ns: int, max_ns: int, needed_count: int) -> None:
        self._begin_ns = now_ns
        self._min_ns = min_ns
        self._max_ns = max(min_ns, max_ns)
        self._needed_count = needed_count
        self.accusers: tuple[str, ...] = ()
        """The first few nodes that suspected the member."""

    @property
    def end_ns(self) -> int:
        """When the member is declared dead unless it refutes the suspicion."""
        confirmed = max(0, len(self.accusers) - 1)
        if confirmed >= self._needed_count:
            return self._begin_ns + self._min_ns
        fraction = math.log(confirmed + 1) / math.log(self._needed_count + 1)
        return self._begin_ns + self._max_ns - int(fraction * (self._max_ns - self._min_ns))

    def accuse(self, accusers: Iterable[str]) -> bool:
        """Record the ids of nodes that also suspect the member. Return True if any was added."""
        found = tuple(dict.fromkeys((*self.accusers, *accusers)))[:GOSSIP_ACCUSERS_MAX]
        is_new = len(found) > len(self.accusers)
        self.accusers = found
        return is_new

    def shorten(self) -> None:
        """Cut the timeout to its minimum, because a peer has declared the member dead."""
        self._needed_count = 0

    def delay(self, stall_ns: int) -> None:
        """Extend the timeout by the time for which this process was stalled."""
        self._begin_ns += stall_ns


class Health:
    """Scores the evidence that the local node itself is slow. 0 is healthy."""

    def __init__(self) -> None:
        self.score = 0

    def stretched(self, timeout_ns: int) -> int:
        """Return ``timeout_ns`` multiplied by the health score plus one."""
        return timeout_ns * (self.score + 1)

    def better(self) -> None:
        """Improve the score after an acknowledged probe."""
        self.score = max(0, self.score - 1)

    def worse(self) -> None:
        """Worsen the score after a missed nack, a refutation or a stall."""
        self.score = min(GOSSIP_STRETCH_MAX - 1, self.score + 1)
