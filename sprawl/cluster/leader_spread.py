"""Chooses preferred leaders that spread a topic's partitions evenly over the nodes."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence


def plan_spread(
    slots: Sequence[int], movable: Iterable[int], targets: Mapping[int, Sequence[str]]
) -> dict[int, str]:
    """Return a new preferred leader for each of the ``movable`` slots that should have one.

    ``slots`` has the slot of every partition, and ``targets`` the replicas of those slots, with the
    preferred leader first. Ties follow the order of the replicas, which favours no node.
    """
    weights = Counter(slots)
    counts = Counter(targets[slot][0] for slot in slots)
    remaining: dict[str, list[int]] = {}
    for slot in sorted(movable):
        remaining.setdefault(targets[slot][0], []).append(slot)
    chosen = {}
    while remaining:
        source = max(remaining, key=counts.__getitem__)
        options = ((slot, name) for slot in remaining[source] for name in targets[slot])
        slot, target = min(options, key=lambda option: counts[option[1]] + weights[option[0]])
        is_better = counts[target] + weights[slot] < counts[source]
        if is_better:
            chosen[slot] = target
            counts[source] -= weights[slot]
            counts[target] += weights[slot]
            remaining[source].remove(slot)
        if not (is_better and remaining[source]):
            del remaining[source]
    return chosen
