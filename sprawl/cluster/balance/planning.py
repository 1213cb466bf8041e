"""Plans one bounded rebalancing step.

A slot moves only if its new leader ends up no busier than its old one. The maximum load therefore
never rises, and slots cannot oscillate under constant load.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from msgspec import Struct

from sprawl.limits import BALANCE_CPU_PERCENT_MAX, BALANCE_EXCESS_END, BALANCE_SLOTS_MAX

# Slots below this fraction of the load gap between two nodes are not worth moving.
_GAP_FRACTION_MIN: Final = 1e-4
# Nodes whose CPU use differs by fewer percentage points count as equally busy.
_CPU_NOISE_POINTS: Final = 10

Cause = Literal["load", "forecast", "manual"]


@dataclass(frozen=True, slots=True)
class Workload:
    """A node's load, split into movable ``slots`` and a ``fixed`` remainder.

    The unit is messages per second, weighted by size and deliveries.
    """

    fixed: float
    slots: Mapping[int, float] = field(default_factory=dict)
    cpu_percent: float = 0.0
    replicas: Mapping[int, Collection[str]] = field(default_factory=dict)
    """The nodes that can lead each slot. A slot that is not listed can move to any node."""
    utilization_percent: float = 0.0
    """The node's utilization, extrapolated to ``total``."""

    @property
    def total(self) -> float:
        """The sum of the fixed and the movable load."""
        return self.fixed + sum(self.slots.values())


class Move(Struct, frozen=True):
    """A transfer of the leadership of ``slots`` from ``source`` to ``target``."""

    slots: tuple[int, ...]
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Plan:
    """A rebalancing step, its explanation, and each node's load before and after it."""

    reason: str
    moves: tuple[Move, ...] = ()
    before: Mapping[str, float] = field(default_factory=dict)
    after: Mapping[str, float] = field(default_factory=dict)
    cause: Cause = "load"


def excess(loads: Mapping[str, float]) -> float:
    """Return how far the busiest node is above the mean load, as a fraction of the mean."""
    mean = sum(loads.values()) / len(loads)
    return max(loads.values()) / mean - 1 if mean > 0 else 0.0


def moves(workloads: Mapping[str, Workload]) -> tuple[Move, ...]:
    """Greedily move the busiest slots that fit from the most to the least loaded nodes.

    A node can transfer to only one target at a time, so its other moves wait for a later step.
    """
    loads = {name: workload.total for name, workload in workloads.items()}
    enough = sum(loads.values()) / len(loads) * (1 + BALANCE_EXCESS_END)
    left = {name: _busiest_first(workload.slots) for name, workload in workloads.items()}
    found: dict[str, dict[str, list[int]]] = {name: {} for name in workloads}
    sources, count = set(workloads), 0
    while sources and count < BALANCE_SLOTS_MAX:
        source = max(sources, key=lambda name: (loads[name], name))
        if loads[source] <= enough:
            break
        picked = _pick_move(source, left[source], workloads, loads)
        if picked is None:
            sources.remove(source)
            continue
        slot, target = picked
        loads[source] -= workloads[source].slots[slot]
        loads[target] += workloads[source].slots[slot]
        found[source].setdefault(target, []).append(slot)
        count += 1
    steps = {
        source: max(options.items(), key=_option_slot_count)
        for source, options in found.items()
        if options
    }
    return tuple(
        Move(tuple(sorted(option[1])), source, option[0]) for source, option in steps.items()
    )


def _option_slot_count(option: tuple[str, list[int]]) -> int:
    return len(option[1])


def _busiest_first(slots: Mapping[int, float]) -> Iterator[tuple[int, float]]:
    return iter(sorted(slots.items(), key=lambda slot: (-slot[1], slot[0])))


def _pick_move(
    source: str,
    slots: Iterator[tuple[int, float]],
    workloads: Mapping[str, Workload],
    loads: Mapping[str, float],
) -> tuple[int, str] | None:
    """Return the busiest remaining slot that fits on its least loaded replica, and that replica.

    ``slots`` yields (slot, load), busiest first. A slot fits if its load is at most half of the gap
    between the two nodes. Skipped slots are consumed, because gaps only shrink. A node above both
    the CPU limit and the source's CPU takes none.
    """
    bound = max(workloads[source].cpu_percent + _CPU_NOISE_POINTS, BALANCE_CPU_PERCENT_MAX)
    eligible = {name for name, workload in workloads.items() if workload.cpu_percent <= bound}
    for slot, work in slots:
        options = eligible.intersection(workloads[source].replicas.get(slot, eligible))
        target = min(options, key=lambda name: (loads[name], name), default=source)
        gap = loads[source] - loads[target]
        if gap * _GAP_FRACTION_MIN < work <= gap / 2:
            return slot, target
    return None
