"""Tells the native log which slots to lead and which to follow."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import Final, Literal, NamedTuple

from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.local_assignments import Assignments
from sprawl.cluster.replication.reassignment import quorum_members
from sprawl.cluster.slot_index import SlotEntry


class _Role(NamedTuple):
    """This node's role in a slot. Nodes are given as peer numbers."""

    kind: Literal["lead", "follow", "idle", "unassigned"]
    leader: int = 0
    followers: tuple[tuple[int, bool], ...] = ()
    """Each follower, and whether its acks count toward the write quorum."""


_IDLE: Final = _Role("idle")
_UNASSIGNED: Final = _Role("unassigned")


class _Inputs(NamedTuple):
    """Everything that roles depend on. ``idle`` slots are neither led nor followed."""

    assignments: Assignments
    incoming: Mapping[int, str]
    idle: frozenset[int] = frozenset()
    fetchers: frozenset[str] = frozenset()

    def changed_since(self, earlier: _Inputs) -> set[int]:
        """Return the slots whose role or epoch may have changed."""
        new, old = self.assignments, earlier.assignments
        slots = set(new.index.changed_since(old.index))
        slots |= self.idle ^ earlier.idle
        slots.update(slot for slot, _ in self.incoming.items() ^ earlier.incoming.items())
        if new.placement is not old.placement:
            slots |= new.stored | old.stored
        elif fetchers := self.fetchers ^ earlier.fetchers:
            for group, target, led in new.led_by_target:
                if fetchers.intersection(target).difference(group.replicas):
                    slots.update(led)
        return slots


class SlotRoles:
    """Derives this node's role in every slot, and passes the changes to the log."""

    def __init__(self, context: Context, log: Replicas, now_ns: Callable[[], int]) -> None:
        self._context = context
        self._log = log
        self._now_ns = now_ns
        self.fetchers: set[str] = set()
        """Peers that have requested entries over their current connection."""
        # Each slot's epoch and role as last passed to the log, and what they were derived from.
        self._applied: dict[int, tuple[int, _Role]] = {}
        self._inputs = _Inputs(Assignments(context.me), {})
        self._incoming: dict[int, str] = {}

    def add_fetcher(self, node_id: str) -> None:
        """Start replicating to a peer, also in the slots of which it is a learner."""
        if node_id not in self.fetchers:
            self.fetchers.add(node_id)
            self.apply()

    def remove_fetcher(self, node_id: str) -> None:
        """Forget the fetch request of a peer that disconnected."""
        if node_id in self.fetchers:
            self.fetchers.remove(node_id)
            self.apply()

    def set_incoming(self, slots_by_node: Mapping[str, Collection[int]]) -> None:
        """Include future replicas in the joint quorums of their slots, from the next ``apply``."""
        self._incoming = {slot: name for name, slots in slots_by_node.items() for slot in slots}

    def newly_led(self) -> set[int]:
        """Return the slots that this node leads in an epoch that the log has not started yet."""
        new: set[int] = set()
        for slot, epoch in self._context.assignments.led.items():
            applied = self._applied.get(slot)
            if applied is None or applied[0] != epoch or applied[1].kind != "lead":
                new.add(slot)
        return new

    def apply(self) -> None:
        """Update the log for every slot whose role or epoch has changed."""
        context, before = self._context, self._inputs
        idle = context.assignments.stored if context.is_repairing else frozenset(context.installing)
        self._inputs = _Inputs(context.assignments, self._incoming, idle, frozenset(self.fetchers))
        changed: dict[_Role, list[tuple[int, int]]] = {}
        for slot, epoch, role in self._derive_roles(sorted(self._inputs.changed_since(before))):
            if self._applied.get(slot) != (epoch, role):
                self._applied[slot] = epoch, role
                changed.setdefault(role, []).append((slot, epoch))
        now_ns = self._now_ns()
        for role, slot_epochs in sorted(changed.items(), key=lambda item: item[0].kind == "lead"):
            if role.kind == "lead":
                self._log.lead(slot_epochs, role.followers, now_ns)
            elif role.kind == "follow":
                self._log.follow(slot_epochs, role.leader, now_ns)
            elif role.kind == "idle":
                self._log.rest(slot_epochs, now_ns)
            else:
                self._log.unassign(slot_epochs, now_ns)

    def _derive_roles(self, slots: Iterable[int]) -> Iterator[tuple[int, int, _Role]]:
        """Yield each slot with its epoch and this node's role."""
        context = self._context
        assignments, incoming, idle, _ = self._inputs
        entries, targets = assignments.index.entries, assignments.placement.targets
        leader_role = cache(self._leader_role)
        follower_role = cache(lambda leader: _Role("follow", context.peer_number(leader)))
        for slot in slots:
            entry = entries[slot]
            if slot not in assignments.stored:
                role = _UNASSIGNED
            elif entry.leader is None or slot in idle:
                role = _IDLE
            elif entry.leader == context.me:
                role = leader_role(entry, targets[slot], incoming.get(slot, ""))
            else:
                role = follower_role(entry.leader)
            yield slot, entry.epoch, role

    def _leader_role(self, entry: SlotEntry, target: tuple[str, ...], incoming: str) -> _Role:
        """Return the role for led slots. ``incoming`` is the learner being promoted, or empty."""
        me, number = self._context.me, self._context.peer_number
        names = {*entry.replicas, *self.fetchers.intersection(target), incoming} - {me, ""}
        quorum = quorum_members(entry.replicas, incoming)
        followers = [(number(name), name in quorum) for name in sorted(names)]
        return _Role("lead", followers=tuple(followers))
