"""Tells the native log which slots to lead and which to follow."""

from collections.abc import Callable, Iterable
from typing import Final, Literal, NamedTuple

from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.local_assignments import SlotGroup
from sprawl.cluster.replication.reassignment import quorum_members


class _Role(NamedTuple):
    """This node's role in a slot. Nodes are given as peer numbers."""

    kind: Literal["lead", "follow", "idle"]
    leader: int = 0
    followers: tuple[tuple[int, bool], ...] = ()
    """Each follower, and whether its acks count toward the write quorum."""


_IDLE: Final = _Role("idle")


class SlotRoles:
    """Derives this node's role in every slot, and passes the changes to the log."""

    def __init__(self, context: Context, log: Replicas, now_ns: Callable[[], int]) -> None:
        self._context = context
        self._log = log
        self._now_ns = now_ns
        self.invited_by = ""
        """The coordinator that this node follows before the table assigns it a slot."""
        self.fetchers: set[str] = set()
        """Peers that have requested entries over their current connection."""
        # Slots by epoch and role, as last passed to the log.
        self._applied: dict[tuple[int, _Role], frozenset[int]] = {}
        self._incoming = ""
        self._incoming_slots: frozenset[int] = frozenset()

    @property
    def stores_all_slots(self) -> bool:
        """Whether this node leads or follows every slot, as a storage node or by invitation."""
        assignments = self._context.assignments
        is_invited = bool(self.invited_by) and assignments.coordinator in (None, self.invited_by)
        return is_invited or self._context.me in assignments.storage_nodes

    def add_fetcher(self, node_id: str) -> None:
        """Start replicating to a peer, whether or not it is an assigned replica."""
        if node_id not in self.fetchers:
            self.fetchers.add(node_id)
            self.apply()

    def remove_fetcher(self, node_id: str) -> None:
        """Forget the fetch request of a peer that disconnected."""
        if node_id in self.fetchers:
            self.fetchers.remove(node_id)
            if not self._context.is_suspended:
                self.apply()

    def set_incoming(self, node_id: str, slots: Iterable[int]) -> None:
        """Include a future replica in the joint quorum of ``slots``, from the next ``apply``."""
        self._incoming, self._incoming_slots = node_id, frozenset(slots)

    def newly_led(self) -> set[int]:
        """Return the slots that this node leads in an epoch that the log has not started yet."""
        led: dict[int, set[int]] = {}
        for (epoch, role), slots in self._applied.items():
            if role.kind == "lead":
                led.setdefault(epoch, set()).update(slots)
        new: set[int] = set()
        for group in self._context.assignments.groups:
            if group.leader == self._context.me:
                new |= group.slots - led.get(group.epoch, set())
        return new

    def apply(self) -> None:
        """Update the log for every slot whose role or epoch has changed."""
        before, self._applied = self._applied, self._current_roles()
        changed: dict[_Role, list[tuple[int, int]]] = {}
        for (epoch, role), slots in self._applied.items():
            new = slots - before.get((epoch, role), frozenset())
            if new:
                changed.setdefault(role, []).extend((slot, epoch) for slot in sorted(new))
        now_ns = self._now_ns()
        for role, slot_epochs in changed.items():
            if role.kind == "lead":
                self._log.lead(slot_epochs, role.followers, now_ns)
            elif role.kind == "follow":
                self._log.follow(slot_epochs, role.leader, now_ns)
            else:
                self._log.rest(slot_epochs, now_ns)

    def _current_roles(self) -> dict[tuple[int, _Role], frozenset[int]]:
        tracked = frozenset[int]().union(*self._applied.values())
        roles: dict[tuple[int, _Role], set[int]] = {}
        for group in self._context.assignments.groups:
            changing = group.slots & self._incoming_slots
            stable = group.slots - changing if changing else group.slots
            for slots, incoming in ((stable, ""), (changing, self._incoming)):
                if not slots:
                    continue
                role = self._role_in(group, incoming)
                if role is not None:
                    roles.setdefault((group.epoch, role), set()).update(slots)
                elif dropped := slots & tracked:
                    roles.setdefault((group.epoch, _IDLE), set()).update(dropped)
        return {key: frozenset(slots) for key, slots in roles.items()}

    def _role_in(self, group: SlotGroup, incoming: str) -> _Role | None:
        """Return this node's role in a group of slots, or None if it does not store them.

        ``incoming`` is the node that is about to become their replica, or empty.
        """
        me, number = self._context.me, self._context.peer_number
        if group.leader == me:
            names = self.fetchers.union(group.replicas, [incoming] if incoming else ()) - {me}
            quorum = quorum_members(group.replicas, incoming)
            followers = [(number(name), name in quorum) for name in sorted(names)]
            return _Role("lead", followers=tuple(followers))
        if not self.stores_all_slots:
            return None
        return _IDLE if group.leader is None else _Role("follow", number(group.leader))
