"""Why the seeds of a node have no cluster for it: for its log, and for who asks whether it is ready.

In: what came of each question to a seed, the monotone time. Out: sentences. Invariant: nothing is
logged of a seed that only starts a little later, and one line a minute of one that stays away.
"""

import logging
from typing import Final

from sprawl.cluster.links.log_throttle import LogThrottle

_log: Final = logging.getLogger("sprawl.cluster")
PATIENCE_S: Final = 3.0
"""Nodes that are started together may be so far apart."""


class Obstacles:
    """One search for a cluster."""

    def __init__(self) -> None:
        self._since_s: Final[dict[str, float]] = {}
        self._reasons: Final[dict[str, str]] = {}
        self._throttle: Final = LogThrottle()

    def __str__(self) -> str:
        return "; ".join(f"seed {seed}: {why}" for seed, why in sorted(self._reasons.items()))

    def met(self, seed: str, why: str, now_s: float) -> None:
        """The seed was of no help this time."""
        self._reasons[seed] = why
        since_s = self._since_s.setdefault(seed, now_s)
        if now_s - since_s >= PATIENCE_S and self._throttle.should_log(why, seed, now_s):
            _log.warning(
                "Seed %s has no cluster for this node yet: %s; it is asked again", seed, why
            )

    def clear(self) -> None:
        """There is a cluster."""
        self._since_s.clear()
        self._reasons.clear()
