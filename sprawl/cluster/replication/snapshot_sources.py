"""Decides which slots need a snapshot, and which replica should send it."""

from collections.abc import Collection, Iterable
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.local_assignments import SlotGroup
from sprawl.cluster.replication.snapshot_state import Transfer
from sprawl.log.snapshot.messages import Mode

_REPAIR_PAUSE_TICKS: Final = round(60 / limits.REPLICA_TICK_S)


class SnapshotSources:
    """Prefers a slot's leader, and tries its other replicas after a rejection."""

    def __init__(self, context: Context, log: Replicas) -> None:
        self._context = context
        self._log = log
        self.required: dict[int, tuple[int, int]] = {}
        """The leader's epoch and the first sequence that it cannot ship, by slot."""
        self.corrupt: set[int] = set()
        """Slots whose local copy awaits repair."""
        # The tick until which a (node, slot) is not asked again, and whether its copy is corrupt.
        self._rejections: dict[tuple[str, int], tuple[int, bool]] = {}
        self._repair_tick = 0
        self._refetch_slots: set[int] = set()

    def pause_repairs(self) -> None:
        """Start no repair until a pending removal of a member has had time to commit."""
        self._repair_tick = self._context.ticks + _REPAIR_PAUSE_TICKS

    def reject(self, node_id: str, slots: Iterable[int], *, is_corrupt: bool = False) -> None:
        """Avoid a node as the source of ``slots`` for a while."""
        ticks = limits.SNAPSHOT_CORRUPT_TICKS if is_corrupt else limits.SNAPSHOT_RETRY_TICKS
        for slot in slots:
            self._rejections[node_id, slot] = self._context.ticks + ticks, is_corrupt

    def forget(self, slots: Iterable[int]) -> None:
        """Record that the local data of ``slots`` was discarded."""
        for slot in slots:
            self.required.pop(slot, None)
            self.corrupt.discard(slot)

    def replaceable(self) -> set[int]:
        """Return the slots that need a snapshot and may get one now."""
        context = self._context
        self.corrupt &= context.assignments.stored
        self._discard_stale_notices()
        found: set[int] = set()
        for group in context.assignments.groups if self.required or self.corrupt else ():
            if group.leader not in (None, context.me):
                found |= self.required.keys() & group.slots
            if self.corrupt and context.ticks >= self._repair_tick and self._may_repair(group):
                found |= self.corrupt & group.slots
        return found

    def _discard_stale_notices(self) -> None:
        """Forget required snapshots of earlier epochs, or of entries that have arrived after all."""
        noticed, self.required = self.required, {}
        for position in self._log.positions(list(noticed)):
            slot = position.slot
            if slot not in self._context.assignments.stored or position.epoch != noticed[slot][0]:
                continue
            if position.committed <= noticed[slot][1]:
                self.required[slot] = noticed[slot]
            else:
                self._refetch_slots.add(slot)

    def take_refetch_slots(self) -> list[int]:
        """Return and forget the slots whose entries arrived after all, despite a snapshot notice."""
        slots, self._refetch_slots = sorted(self._refetch_slots), set()
        return slots

    def are_led_elsewhere(self, slots: set[int]) -> bool:
        """Return whether other nodes lead all ``slots``, and none is about to leave them to us.

        Only then may the slots be dropped: an open election could have their current positions.
        """
        context = self._context
        unfit = {None, context.me, *(context.draining if context.assignments.is_pair else ())}
        groups = context.assignments.groups
        return all(slots.isdisjoint(group.slots) for group in groups if group.leader in unfit)

    def _may_repair(self, group: SlotGroup) -> bool:
        """Return whether all other replicas are available, so that a repair blocks no quorum."""
        context = self._context
        others = set(group.replicas) - {context.me}
        # With two nodes, leadership cannot move for single slots.
        if len(others) < (2 if group.leader == context.me else 1):
            return False
        return others <= context.connected.keys() - context.draining

    def plan(self, busy: Collection[int]) -> list[Transfer]:
        """Return new transfers for the slots that need one and are not ``busy``."""
        context = self._context
        self._rejections = {
            key: found for key, found in self._rejections.items() if found[0] > context.ticks
        }
        slots = self.replaceable().difference(busy)
        written = {one.slot for one in self._log.positions(list(slots)) if one.end}
        planned: dict[tuple[str, Mode, bool], set[int]] = {}
        for group in context.assignments.groups if slots else ():
            is_assigned = context.me in group.replicas
            for slot in slots & group.slots:
                if choice := self._choose_source(
                    group, slot, has_data=is_assigned and slot in written
                ):
                    planned.setdefault((*choice, is_assigned), set()).add(slot)
        return [Transfer(source, some, mode) for (source, mode, _), some in sorted(planned.items())]

    def _choose_source(
        self, group: SlotGroup, slot: int, *, has_data: bool
    ) -> tuple[str, Mode] | None:
        context = self._context
        others = [name for name in group.replicas if name != context.me]
        others.sort(key=lambda name: name != group.leader)
        for name in others:
            if name in context.connected and (name, slot) not in self._rejections:
                # The local copy may be the last intact one, so check the source before dropping it.
                return name, "verify" if has_data else "copy"
        are_corrupt = all(self._rejections.get((name, slot), (0, False))[1] for name in others)
        return (others[0], "salvage") if are_corrupt and not has_data else None
