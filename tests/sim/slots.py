"""Reduces the cluster to 64 slots instead of 4,096, to make simulations faster.

The native table still has all slots. The extra ones mirror slot 0, and no simulated topic hashes to
them.
"""

import struct
from collections.abc import Iterable, Sequence
from typing import Final

import xxhash

from sprawl._native import SlotTable, slot_of
from sprawl.cluster import placement
from sprawl.cluster.control import consensus, state_machine
from sprawl.cluster.replication import serving
from sprawl.cluster.replication.leadership import policy
from sprawl.limits import SLOTS_COUNT
from sprawl.node.wiring import replica_storage

COUNT: Final = 64
Entry = tuple[int | None, int, list[int], int]
_HEAD: Final = struct.Struct("<BxHHxxQ")
_NO_LEADER: Final = 0xFFFF


class FewSlots:
    """A 64-slot stand-in for the native ``SlotTable``."""

    __slots__ = ("_entries", "_groups", "_native", "_without", "members", "table_epoch")

    def __init__(self, members: Sequence[str], entries: Sequence[Entry], table_epoch: int) -> None:
        self.members = list(members)
        self.table_epoch = table_epoch
        self._entries = list(entries)
        self._groups: list[tuple[Entry, list[int]]] = []
        self._native: SlotTable | None = None
        self._without: dict[frozenset[int], FewSlots] = {}

    def entries(self) -> list[Entry]:
        return self._entries

    def groups(self) -> list[tuple[Entry, list[int]]]:
        if not self._groups:
            found: dict[tuple[int | None, int, tuple[int, ...], int], list[int]] = {}
            for slot, (leader, epoch, replicas, in_sync) in enumerate(self._entries):
                found.setdefault((leader, epoch, tuple(replicas), in_sync), []).append(slot)
            self._groups = [
                ((leader, epoch, list(replicas), in_sync), slots)
                for (leader, epoch, replicas, in_sync), slots in found.items()
            ]
        return self._groups

    def without_leaders(self, slots: Iterable[int]) -> FewSlots:
        gone = frozenset(slots)
        if (table := self._without.get(gone)) is None:
            entries = [
                (None, *entry[1:]) if slot in gone else entry
                for slot, entry in enumerate(self._entries)
            ]
            table = self._without[gone] = FewSlots(self.members, entries, self.table_epoch)
            table._native = self.native.without_leaders(list(gone))
        return table

    def leader(self, slot: int) -> int | None:
        return self._entries[slot][0]

    def replicas(self, slot: int) -> list[int]:
        return self._entries[slot][2]

    def leader_id(self, slot: int) -> str | None:
        leader = self._entries[slot][0]
        return None if leader is None else self.members[leader]

    def epoch(self, slot: int) -> int:
        return self._entries[slot][1]

    def member(self, node_id: str) -> int | None:
        return self.members.index(node_id) if node_id in self.members else None

    @property
    def native(self) -> SlotTable:
        """The equivalent native table, which the log needs."""
        if self._native is None:
            self._native = self._encoded()
        return self._native

    def _encoded(self) -> SlotTable:
        """Build the native table from its binary format, which is ten times faster than tuples."""
        names = b"".join(bytes([len(name.encode())]) + name.encode() for name in self.members)
        known = [b""] * len(self._entries)
        for (leader, epoch, replicas, in_sync), slots in self.groups():
            place, count = _NO_LEADER if leader is None else leader, len(replicas)
            entry = struct.pack(f"<IHBB{count}H", epoch, place, count, in_sync, *replicas)
            for slot in slots:
                known[slot] = entry
        head = _HEAD.pack(1, len(self.members), SLOTS_COUNT, self.table_epoch)
        rest = known[0] * (SLOTS_COUNT - len(known))
        data = head + names + b"".join(known) + rest
        return SlotTable.decode(data + xxhash.xxh3_64_intdigest(data).to_bytes(8, "little"))


# The latest table for each table epoch. Nodes share tables, and runs start with the same ones.
_newest: Final[dict[int, FewSlots]] = {}


def _table(members: Sequence[str], entries: Sequence[Entry], table_epoch: int) -> FewSlots:
    """Return a table, reusing the cached one if it is equal."""
    known = _newest.get(table_epoch)
    if known is None or known.members != members or known.entries() != entries:
        known = _newest[table_epoch] = FewSlots(members, entries, table_epoch)
    return known


def few() -> None:
    """Permanently switch this process to 64 slots. Call it before creating any node."""
    for module in (
        state_machine,
        policy,
        placement,
        serving,
        replica_storage,
    ):
        module.SLOTS_COUNT = COUNT  # type: ignore[attr-defined]
    consensus.SlotTable = _table  # type: ignore[attr-defined,misc,assignment]
    placement.placement_of.cache_clear()


def topics(count: int) -> list[str]:
    """Return topic names that hash to distinct simulated slots."""
    found: dict[int, str] = {}
    number = 0
    while len(found) < count:
        slot = slot_of(f"t{number}", 0)
        if slot < COUNT:
            found.setdefault(slot, f"t{number}")
        number += 1
    return list(found.values())
