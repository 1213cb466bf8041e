"""The second step of a failover: the replica that has most leads the slot.

In: slots without a leader, and what their replicas say. Out: commands that give them one. Invariants:
a majority of the replicas has been heard, under the slot's present epoch, before anybody leads: one
of them has whatever was synced and answered, and none takes anything of an earlier leader any more.
Where a majority has lost nothing, one of it has whatever was answered at ``quorum``, too; other slots
are counted, and those of volatile logs wait for all replicas. Source: docs/design/replication.md.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from functools import cache, partial
from typing import NamedTuple

from sprawl.cluster.control.commands import TakeLeadership
from sprawl.cluster.replication.stands import Stand
from sprawl.limits import REPLICA_DOUBT_TICKS


class Vacancy(NamedTuple):
    """A slot without a leader."""

    epoch: int
    replicas: tuple[str, ...]
    is_pair: bool = False
    """Whether it has two replicas, and nothing was answered that one of them did not have."""

    def is_sure(self, heard: Mapping[str, Stand]) -> bool:
        """Whether one of those that were heard has whatever was answered at ``quorum``."""
        sure_count = [stand.is_doubtful for stand in heard.values()].count(False)
        return 2 * sure_count > len(self.replicas) or (self.is_pair and sure_count > 0)


class Failover:
    """What the leader of the agreement knows of slots that need a leader.

    It may be late in all it knows: its commands name the epoch, and have no effect under another.
    """

    def __init__(self, *, is_volatile: bool = False) -> None:
        # Whether the logs of all replicas are.
        self._is_volatile = is_volatile
        self._vacant: Mapping[int, Vacancy] = {}
        self._heard: dict[int, dict[str, Stand]] = {}
        # The look at which it learned of each vacancy.
        self._since: dict[int, int] = {}
        self.doubtful: tuple[int, ...] = ()
        """Slots of the last commands whose leader may lack what was answered at ``quorum``."""

    def learn(self, vacant: Mapping[int, Vacancy], look: int = 0) -> None:
        """These slots have no leader, and no others; looks are counted."""
        known, since = self._vacant, self._since
        kept = {slot for slot, vacancy in vacant.items() if known.get(slot) == vacancy}
        self._heard = {slot: heard for slot, heard in self._heard.items() if slot in kept}
        self._since = {slot: since[slot] if slot in kept else look for slot in vacant}
        self._vacant = dict(vacant)

    def hear(self, node_id: str, stands: Iterable[Stand]) -> None:
        """A node says how it stands; what is of another epoch, or of no replica, has no effect."""
        for stand in stands:
            vacancy = self._vacant.get(stand.slot)
            if vacancy and vacancy.epoch == stand.epoch and node_id in vacancy.replicas:
                self._heard.setdefault(stand.slot, {})[node_id] = stand

    def forget(self, node_id: str) -> None:
        """What a node said holds as long as its link: it may come back with less."""
        for heard in self._heard.values():
            heard.pop(node_id, None)

    def take(
        self,
        awaited: Collection[str] = (),
        there: Collection[str] = (),
        look: int = 0,
        draining: Collection[str] = (),
    ) -> list[TakeLeadership]:
        """A command for each node that shall lead, with all its slots.

        Of equals the first of the replicas leads, and one that is ``draining`` only where all are: where
        it is one of those ``awaited``, nothing is decided before it was heard. Where most replicas may have lost something, that holds for some
        seconds for all that are ``there``, whether they can be reached or not: one of them may have it. Where logs
        are volatile, all replicas are awaited then, for as long as it takes.
        Slot 0 goes to whoever can lead most of the others, too: the home has to have all of them. What
        it was decided by is forgotten: when a command is lost, the replicas say it again.
        """
        able: dict[int, list[str]] = {}
        doubtful = []
        # Publishes wait meanwhile, and of thousands of slots most have the same replicas.
        order = cache(partial(sorted, key=draining.__contains__))
        for slot, heard in list(self._heard.items()):
            vacancy = self._vacant[slot]
            replicas = order(vacancy.replicas)
            first = replicas[0]
            if 2 * len(heard) <= len(replicas) or (first in awaited and first not in heard):
                continue
            if not vacancy.is_sure(heard):
                if self._may_know_more(slot, there, look):
                    continue
                # One volatile replica alone never promised what it could have lost.
                if len(replicas) > 1 or not self._is_volatile:
                    doubtful.append(slot)
            del self._heard[slot]
            ends = {name: (stand.last_epoch, stand.end) for name, stand in heard.items()}
            most = max(ends.values())
            able[slot] = [name for name in replicas if ends.get(name) == most]
        self.doubtful = tuple(doubtful)
        if 0 in able:
            count = Counter(name for names in able.values() for name in names)
            able[0].sort(key=lambda name: (name in draining, -count[name]))
        led: dict[str, list[tuple[int, int]]] = {}
        for slot, names in able.items():
            led.setdefault(names[0], []).append((slot, self._vacant[slot].epoch))
        return [TakeLeadership(node_id, tuple(slots)) for node_id, slots in led.items()]

    def _may_know_more(self, slot: int, there: Collection[str], look: int) -> bool:
        """Of a slot of which no majority is sure: whether a replica is still awaited that was not heard."""
        unheard = set(self._vacant[slot].replicas) - self._heard[slot].keys()
        if self._is_volatile:
            # Who has lost its memory has nothing, not only the last moments less.
            return bool(unheard)
        return look - self._since[slot] < REPLICA_DOUBT_TICKS and not unheard.isdisjoint(there)
