"""Who the replicas of a slot shall be, and how they change: one comes at a time, and only by the slot's leader.

In: who has all slots, the replicas of one, who is to come. Out: who counts meanwhile, and the replicas then.
Invariant: three are the most, and whatever was answered is on a majority of them before a change and after
it. Source: docs/design/replication.md, Ongaro 2014 (chapter 4).
"""

from collections.abc import Collection, Sequence
from functools import cache, lru_cache
from itertools import starmap
from typing import Final

from sprawl._native import HashRing
from sprawl.cluster.control.commands import SlotPlan
from sprawl.limits import REPLICAS_WANTED_COUNT, RING_WEIGHT, SLOTS_COUNT

# No machine holds a tenth more than its share.
_EPSILON_PERMILLE: Final = 100


@lru_cache(maxsize=2)
def wanted_seats(holders: tuple[str, ...], leader: str) -> list[tuple[str, ...]]:
    """By slot the replicas that it shall have while ``leader`` leads it, in the order of their names.

    Those are the ones that the ring names among ``holders``, and the leader in place of the last: so nobody
    has to give up a slot for it. Where there are too few, all of them are.
    """
    if len(holders) <= REPLICAS_WANTED_COUNT:
        return [tuple(sorted(holders))] * SLOTS_COUNT
    seats = ring_seats(holders)
    wanted = {
        named: tuple(sorted(named if leader in named else (*named[:-1], leader)))
        for named in set(seats)
    }
    return [wanted[named] for named in seats]


@lru_cache(maxsize=2)
def ring_seats(holders: tuple[str, ...]) -> list[tuple[str, ...]]:
    """By slot the three that the ring names among ``holders``, in its order; all of them where there are no more."""
    if len(holders) <= REPLICAS_WANTED_COUNT:
        return [holders] * SLOTS_COUNT
    ring = HashRing([(name, RING_WEIGHT) for name in holders])
    placed = ring.placement(REPLICAS_WANTED_COUNT, epsilon_permille=_EPSILON_PERMILLE)
    # Publishes wait meanwhile, and of thousands of slots many have the same replicas.
    named = cache(lambda *places: tuple([holders[at] for at in places]))
    return list(starmap(named, placed))


def counted(replicas: Sequence[str], comes: str) -> frozenset[str]:
    """Who counts for what a leader commits while ``comes`` is about to become a replica.

    A majority of these has a majority of the replicas, whether it becomes one or not. What two replicas
    commit both of them have: so a third one need not count before.
    """
    is_odd = len(replicas) % 2 == 1
    return frozenset((*replicas, comes) if comes and is_odd else replicas)


def next_seats(current: SlotPlan, comes: str, wanted: Collection[str]) -> SlotPlan:
    """A slot once ``comes`` is a replica of it: in place of one that is not ``wanted``, when it has enough."""
    stay = [name for name in current.replicas if name != comes]
    if len(stay) == REPLICAS_WANTED_COUNT:
        stay.remove(next(name for name in reversed(stay) if name not in wanted))
    known = {*current.in_sync, current.leader, comes}
    replicas = (*stay, comes)
    in_sync = [name for name in replicas if name in known]
    return SlotPlan(current.slot, current.epoch, current.leader, replicas, in_sync)
