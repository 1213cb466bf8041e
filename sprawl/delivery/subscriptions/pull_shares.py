"""Divide a subscription's pulls among the nodes that have messages, by deficit round robin.

A node serves its own clients while every other node gets its minimum share of all pulls.
"""

from collections.abc import Mapping
from typing import Final

MINIMUM_SHARE: Final = 0.75
"""A shard's minimum, as a fraction of an equal share. The rest absorbs uneven client load."""

# Credit is in pulls. The initial credit covers the time until a node's first report.
_INITIAL_CREDIT: Final = 8
_CREDIT_MAX: Final = 64


class PullShares:
    """The number of pulls by which each node is above or below its minimum share."""

    def __init__(self) -> None:
        self._shares: dict[str, float] = {}
        self._credits: dict[str, float] = {}

    def set_weights(self, weights: Mapping[str, int]) -> None:
        """Set the number of shards with messages that each node serves. Others are forgotten."""
        total = sum(weights.values())
        self._shares = {
            node_id: MINIMUM_SHARE * weight / total for node_id, weight in weights.items() if weight
        }
        self._credits = {
            node_id: self._credits.get(node_id, _INITIAL_CREDIT) for node_id in self._shares
        }

    @property
    def nodes(self) -> list[str]:
        """The nodes that have messages."""
        return list(self._shares)

    def record(self, served_by: str | None, count: int) -> None:
        """Count pulls that a node has served."""
        for node_id, share in self._shares.items():
            credit = self._credits[node_id] + count * ((node_id == served_by) - share)
            self._credits[node_id] = max(-_CREDIT_MAX, min(credit, _CREDIT_MAX))

    def has_share(self, node_id: str) -> bool:
        """Return whether a node has messages, and has served more than its minimum share."""
        return self._credits.get(node_id, 0) > 0

    def redirects(self, sender: str, pulls_count: int) -> list[tuple[str, int]]:
        """Return how many pulls ``sender`` must pass to each node that is below its share.

        ``pulls_count`` is the number that its clients have sent since its last report. A node
        passes on no more than that, so that a slow one does not delay the others' shares.
        """
        deficits = {
            node_id: -credit
            for node_id, credit in self._credits.items()
            if credit <= -1 and node_id != sender
        }
        if not (deficits and pulls_count):
            return []
        scale = min(1, pulls_count / sum(deficits.values()))
        return [(node_id, max(1, int(deficit * scale))) for node_id, deficit in deficits.items()]
