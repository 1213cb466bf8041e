"""Derive a node count from the ``/ai/recommendations`` of nodes that lack ``/v1/capacity``."""

from collections.abc import Mapping, Sequence
from typing import Any


def recommended_nodes(responses: Sequence[Mapping[str, Any]]) -> int:
    """Return the size that a cluster should have next, given one response per node.

    One overloaded node does not add another: its load is either rebalanced or cannot be split.
    Memory use does not fall with load, so a scale-down needs only low CPU use and message rates.
    """
    advice = [
        {one["resource"]: one["recommendation"] for one in response.get("recommendations", ())}
        for response in responses
    ]
    overloaded = sum("scale_up" in node.values() for node in advice)
    if 2 * overloaded >= len(advice):
        return len(advice) + 1
    is_idle = all(node.get("cpu") == node.get("message_rate") == "scale_down" for node in advice)
    return len(advice) - 1 if is_idle and not overloaded else len(advice)
