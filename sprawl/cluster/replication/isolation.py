"""Takes led slots without a write quorum out of service, so that they do not block the others.

A leader releases responses in commit order across all its slots. Isolating a slot fails the
pending responses that may depend on it, with an unknown outcome. The slot then rejects requests
until all its entries are committed, so no later response can depend on them.
"""

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.serving import ServedSlots


class SlotIsolation:
    """Finds the led slots whose followers are offline or have stopped committing."""

    def __init__(self, context: Context, log: Replicas, served: ServedSlots) -> None:
        self._context = context
        self._log = log
        self._served = served
        self._isolated: set[int] = set()
        self._offline_ticks: dict[str, int] = {}
        # (slot, high watermark) of the slots that waited for a commit at the last check.
        self._watermarks_awaiting_commit: set[tuple[int, int]] = set()

    def tick(self) -> None:
        """Update the isolated slots. The caller must then fail any abandoned requests."""
        assignments, before = self._context.assignments, self._isolated
        positions = self._log.positions([slot for slot in before if slot in assignments.led])
        self._isolated = {one.slot for one in positions if one.committed < one.end}
        stalled = self._stalled_slots()
        if lost := stalled.difference(assignments.led):
            # No successor may ever report the outcome of what this node appended as their leader.
            self._log.abandon_responses(list(lost))
        # In a smaller cluster, all slots have the same replicas and fail together.
        if len(assignments.storage_nodes) > assignments.copies:
            self._isolated |= self._without_quorum() | (stalled - lost)
        if self._isolated != before:
            self._served.set_isolated(self._isolated)
        if self._isolated or before:
            self._log.isolate(list(self._isolated))

    def _without_quorum(self) -> set[int]:
        context, ticks = self._context, self._offline_ticks
        missing = context.assignments.storage_nodes - {context.me, *context.connected}
        ticks = self._offline_ticks = {name: ticks.get(name, 0) + 1 for name in missing}
        offline = {name for name in missing if ticks[name] >= limits.REPLICA_PARTITIONED_TICKS}
        return {
            slot
            for group, _, slots in (context.assignments.led_by_target if offline else ())
            if 2 * len(offline.intersection(group.replicas)) >= len(group.replicas)
            for slot in slots
        }

    def _stalled_slots(self) -> set[int]:
        """Return the slots that have committed none of their synced entries since the last check."""
        if self._context.ticks % limits.REPLICA_STALLED_TICKS:
            return set()
        before, stored = self._watermarks_awaiting_commit, self._context.assignments.stored
        self._watermarks_awaiting_commit = {
            one for one in self._log.slots_awaiting_commit() if one[0] in stored
        }
        return {slot for slot, _ in before & self._watermarks_awaiting_commit}
