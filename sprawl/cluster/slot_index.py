"""Indexes a slot table by node, so that no periodic task has to visit every slot.

An index is immutable. The next one is derived from it in time proportional to the slots that
changed, apart from copying and comparing one list.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress, count
from operator import is_not, ne
from typing import Final, NamedTuple

from sprawl._native import SlotTable
from sprawl.common.model import Slots, slots_of

_TableEntry = tuple[int | None, int, list[int], int]
BOTH_IN_SYNC: Final = 0b11


class SlotEntry(NamedTuple):
    """A slot's table entry by node id. ``in_sync`` is a bit mask over ``replicas``."""

    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    in_sync: int

    @property
    def is_redundant(self) -> bool:
        """Whether every committed entry is on two nodes. A second replica may still be behind."""
        return len(self.replicas) > 2 or self.in_sync == BOTH_IN_SYNC


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class SlotIndex:
    """A slot table with bitmaps of its slots. The mappings have no empty bitmaps."""

    table: SlotTable | None = None
    entries: Sequence[SlotEntry] = ()
    by_leader: Mapping[str | None, Slots] = field(default_factory=dict)
    """The slots that each node leads. The key None has the leaderless slots."""
    by_replica: Mapping[str, Slots] = field(default_factory=dict)
    by_replica_count: Mapping[int, Slots] = field(default_factory=dict)
    redundant: Slots = 0
    _table_entries: Sequence[_TableEntry] = ()

    def with_table(
        self, table: SlotTable | None, table_entries: Sequence[_TableEntry] = ()
    ) -> SlotIndex:
        """Return the index of another table.

        Pass the ``table_entries`` from which it was built, if they are at hand and never modified.
        """
        if table is self.table:
            return self
        if table is None:
            return EMPTY_INDEX
        names = table.members
        if self.table is not None and any(map(ne, self.table.members, names, strict=False)):
            # A member index has changed its meaning.
            return EMPTY_INDEX.with_table(table, table_entries)
        new = table_entries or table.entries()
        differs = map(is_not if table_entries else ne, self._table_entries, new, strict=False)
        entries = list(self.entries) or [SlotEntry(None, 0, (), 0)] * len(new)
        changes: dict[tuple[SlotEntry, int | None, int, tuple[int, ...], int], list[int]] = {}
        for slot in compress(count(), differs) if self.entries else range(len(new)):
            leader, epoch, indexes, in_sync = new[slot]
            key = entries[slot], leader, epoch, tuple(indexes), in_sync
            changes.setdefault(key, []).append(slot)

        by_leader = dict(self.by_leader) or {None: (1 << len(new)) - 1}
        by_replica, by_count = dict(self.by_replica), dict(self.by_replica_count)
        redundant = self.redundant
        for (old, leader, epoch, replicas, in_sync), slots in changes.items():
            leader_id = None if leader is None else names[leader]
            entry = SlotEntry(leader_id, epoch, tuple([names[at] for at in replicas]), in_sync)
            for slot in slots:
                entries[slot] = entry
            if (old.leader, old.replicas, old.in_sync) != (leader_id, entry.replicas, in_sync):
                moved = slots_of(slots)
                _move_slots(by_leader, moved, [old.leader], [leader_id])
                _move_slots(by_replica, moved, old.replicas, entry.replicas)
                _move_slots(by_count, moved, [len(old.replicas)], [len(replicas)])
                redundant = redundant | moved if entry.is_redundant else redundant & ~moved
        # Order the leaders by their first slot, whatever the history of changes.
        by_leader = dict(sorted(by_leader.items(), key=lambda item: item[1] & -item[1]))
        return SlotIndex(table, entries, by_leader, by_replica, by_count, redundant, new)

    def changed_since(self, earlier: SlotIndex) -> Iterable[int]:
        """Return the slots whose entry may differ in an earlier index."""
        if earlier is self:
            return ()
        if not earlier.entries:
            return range(len(self.entries))
        return compress(count(), map(is_not, earlier.entries, self.entries, strict=False))

    def group_by_entry(self, slots: Iterable[int]) -> dict[SlotEntry, list[int]]:
        """Group slots that have equal entries."""
        groups: dict[SlotEntry, list[int]] = {}
        for slot in slots:
            groups.setdefault(self.entries[slot], []).append(slot)
        return groups


EMPTY_INDEX: Final = SlotIndex()


def _move_slots[Key](
    bitmaps: dict[Key, Slots], slots: Slots, sources: Sequence[Key], targets: Sequence[Key]
) -> None:
    for key in sources:
        if key not in targets and (remaining := bitmaps.pop(key, 0) & ~slots):
            bitmaps[key] = remaining
    for key in targets:
        if key not in sources:
            bitmaps[key] = bitmaps.get(key, 0) | slots
