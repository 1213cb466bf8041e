"""Explain why a node cannot join a cluster, in its log and its readiness response."""

import logging
from pathlib import Path
from typing import Final

from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.errors import StartError

_log: Final = logging.getLogger("sprawl.cluster")

GRACE_S: Final = 3.0
"""How long a seed may fail before it is logged; nodes started together can be this far apart."""


class JoinErrors:
    """The latest error of each seed during discovery. ``str()`` lists them all."""

    def __init__(self) -> None:
        self._since_s: Final[dict[str, float]] = {}
        self._reasons: Final[dict[str, str]] = {}
        self._throttle: Final = LogThrottle()

    def __str__(self) -> str:
        return "; ".join(f"seed {seed}: {why}" for seed, why in sorted(self._reasons.items()))

    def record(self, seed: str, reason: str, now_s: float) -> None:
        """Record a failed attempt. After ``GRACE_S``, log each reason at most once a minute."""
        self._reasons[seed] = reason
        since_s = self._since_s.setdefault(seed, now_s)
        if now_s - since_s >= GRACE_S and self._throttle.should_log(reason, seed, now_s):
            _log.warning("Seed %s has no cluster for this node yet: %s; retrying", seed, reason)

    def clear(self) -> None:
        """Forget all errors when discovery ends."""
        self._since_s.clear()
        self._reasons.clear()


def data_loss_message(data: str, seed: str) -> str:
    """Explain that joining the cluster at ``seed`` would lose the described local data."""
    return (
        f"this node holds {data} and would lose them in the cluster of {seed}: start it without "
        "seeds to run standalone (-seeds=none overrides the environment and settings files), "
        "or with another -diskStoragePath to join as a new node"
    )


def removed_error(directory: Path) -> StartError:
    """Return the fatal error for a node that is no longer a member of its cluster."""
    return StartError(
        f"this node was removed from its cluster: move {directory} away, or use another "
        "-diskStoragePath, to join as a new node",
        code="cannot_join",
    )
