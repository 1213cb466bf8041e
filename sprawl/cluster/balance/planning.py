"""One step towards equal work: which slots go from whom to whom.

In: what each node has to do, and with which slots. Out: ``Plan``. Invariants: a slot goes only to a
node that has no more to do afterwards than the one it leaves, so the busiest node never gets busier,
and no slot can go to and fro between the same loads; the plan is bounded.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

from sprawl.limits import BALANCE_CPU_PERCENT_MAX, BALANCE_EXCESS_END, BALANCE_SLOTS_MAX

# A slot with less than this share of the difference between two nodes changes nothing that counts.
_SHARE_MIN: Final = 1e-4


@dataclass(frozen=True, slots=True)
class Duty:
    """What a node has to do, in ``work`` a second; ``slots`` can be moved, ``fixed`` cannot."""

    fixed: float
    slots: Mapping[int, float] = field(default_factory=dict)
    cpu_percent: float = 0.0

    @property
    def total(self) -> float:
        """All of it."""
        return self.fixed + sum(self.slots.values())


class Move(Struct, frozen=True):
    """These slots get ``target`` as their leader instead of ``source``."""

    slots: tuple[int, ...]
    source: str
    target: str


@dataclass(frozen=True, slots=True)
class Plan:
    """What is to be moved, and why, or why nothing is; ``before`` and ``after`` are work by node."""

    reason: str
    moves: tuple[Move, ...] = ()
    before: Mapping[str, float] = field(default_factory=dict)
    after: Mapping[str, float] = field(default_factory=dict)


def excess(loads: Mapping[str, float]) -> float:
    """By which share of the mean the busiest node is above it."""
    mean = sum(loads.values()) / len(loads)
    return max(loads.values()) / mean - 1 if mean > 0 else 0.0


def moves(duties: Mapping[str, Duty]) -> tuple[Move, ...]:
    """The busiest slots that fit go from whoever has most to do to whoever has least.

    A node can give to one other at a time: what others would get comes with a later step.
    """
    loads = {name: duty.total for name, duty in duties.items()}
    enough = sum(loads.values()) / len(loads) * (1 + BALANCE_EXCESS_END)
    left = {name: _busiest_first(duty.slots) for name, duty in duties.items()}
    found: dict[str, dict[str, list[int]]] = {name: {} for name in duties}
    givers, count = set(duties), 0
    while givers and count < BALANCE_SLOTS_MAX:
        source = max(givers, key=lambda name: (loads[name], name))
        if loads[source] <= enough:
            break
        target = _taker(source, duties, loads)
        slot = _next(left[source], loads[source] - loads[target])
        if slot is None:
            givers.remove(source)
            continue
        loads[source] -= duties[source].slots[slot]
        loads[target] += duties[source].slots[slot]
        found[source].setdefault(target, []).append(slot)
        count += 1
    steps = {source: max(ways.items(), key=_count) for source, ways in found.items() if ways}
    return tuple(Move(tuple(sorted(way[1])), source, way[0]) for source, way in steps.items())


def _count(way: tuple[str, list[int]]) -> int:
    return len(way[1])


def _busiest_first(slots: Mapping[int, float]) -> Iterator[tuple[int, float]]:
    return iter(sorted(slots.items(), key=lambda slot: (-slot[1], slot[0])))


def _taker(source: str, duties: Mapping[str, Duty], loads: Mapping[str, float]) -> str:
    """Who has least to do, without those whose processor has less left than that of ``source``."""
    bound = max(duties[source].cpu_percent, BALANCE_CPU_PERCENT_MAX)
    able = [name for name, duty in duties.items() if duty.cpu_percent <= bound]
    return min(able, key=lambda name: (loads[name], name))


def _next(slots: Iterator[tuple[int, float]], gap: float) -> int | None:
    """The busiest slot that leaves its next leader no busier than the present one, ``gap`` above it.

    What is passed over would not fit later either: differences only shrink.
    """
    for slot, work in slots:
        if work <= gap * _SHARE_MIN:
            return None
        if work <= gap / 2:
            return slot
    return None
