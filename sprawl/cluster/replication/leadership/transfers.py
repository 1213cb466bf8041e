"""Executes leadership transfers and replica changes for the slots that this node leads.

Both take the same steps: add the target node to the write quorum, wait for it to catch up, then
propose the next epoch. A leadership transfer also pauses writes while it waits.

A transfer ends with an ordinary failover in which the target wins a tie. Naming the new leader in
one step would be unsafe, because the old one can still commit entries, such as acks, with the third
replica. An interrupted transfer needs no cleanup.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.control.commands import SlotPlan, change_slots
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.proposals import Proposals
from sprawl.cluster.replication.reassignment import copy_plan, plan_with_replica
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.replication.serving import ServedSlots

# Each leader pauses this long between steps, so that the cluster's rate of slot table changes is
# independent of its size.
_PAUSE_TICKS_PER_PEER: Final = 1


@dataclass(slots=True)
class _Transfer:
    """A change in progress. A slot leaves it only when its next epoch begins."""

    plans: dict[str, dict[int, SlotPlan]]
    """For each target node, the next assignments of its slots."""
    initial_ends: dict[int, int] = field(default_factory=dict)
    """The log end of each slot when the target joined the write quorum."""
    age_ticks: int = 0
    is_proposed: bool = False

    @property
    def paused(self) -> Collection[int]:
        """The slots that change leader. They accept no writes, so that the target can catch up."""
        return [
            slot
            for plans in self.plans.values()
            for slot, plan in plans.items()
            if plan.leader is None
        ]


class Transfers:
    """Executes leadership transfers and replica set changes, one batch at a time."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        proposals: Proposals,
        roles: SlotRoles,
        served: ServedSlots,
        lag: FollowerLag,
    ) -> None:
        self._context = context
        self._log = log
        self._proposals = proposals
        self._roles = roles
        self._served = served
        self._lag = lag
        self._current: _Transfer | None = None
        self._next_step_tick = 0

    @property
    def is_running(self) -> bool:
        return self._current is not None

    @property
    def is_step_due(self) -> bool:
        """Whether a background change may start. Each costs every node a slot table update."""
        is_busy = self.is_running or self._proposals.is_pending
        return not is_busy and self._context.ticks >= self._next_step_tick

    def end_pause(self) -> None:
        """Let the next background change start without the usual pause between steps."""
        self._next_step_tick = 0

    def transfer_leadership(self, slots_by_target: Mapping[str, Collection[int]]) -> bool:
        """Start moving the leadership of led slots to other replicas. Return whether it started.

        A slot is skipped if its target is not one of its replicas.
        """
        plans: dict[str, dict[int, SlotPlan]] = {}
        for target, led in slots_by_target.items():
            for current, slots in self._context.assignments.current_plans(led):
                if target in current.replicas:
                    plan = plan_with_replica(current, target, ())
                    # The first replica wins a tied election.
                    order = (target, *plan.replicas[:-1])
                    vacant = SlotPlan(plan.slot, plan.epoch, None, order, plan.in_sync)
                    plans.setdefault(target, {}).update(copy_plan(vacant, slots))
        return self.start(plans)

    def start(self, plans: Mapping[str, dict[int, SlotPlan]]) -> bool:
        """Start leader or replica changes by adding each target to its slots' write quorums.

        ``plans`` has each target's slots with their next assignments, which are proposed once the
        targets have caught up. A target is skipped if it is disconnected, or so far behind that
        writes would have to wait for it. Return whether anything started.
        """
        context = self._context
        if context.table is None or not context.is_participating or self.is_running:
            return False
        close = {name: own for name, own in plans.items() if own and self._is_close(name)}
        if not close:
            return False
        peers_count = len(context.assignments.storage_nodes) - 1
        self._next_step_tick = context.ticks + peers_count * _PAUSE_TICKS_PER_PEER
        transfer = _Transfer(close)
        self._set_current(transfer)
        self._roles.apply()
        positions = self._log.positions([slot for own in close.values() for slot in own])
        transfer.initial_ends = {one.slot: one.end for one in positions}
        if transfer.paused:
            self._served.publish_routes()
        return True

    def drop_finished(self) -> None:
        """Remove the slots whose epoch has ended, and end the transfer if none remain."""
        if (transfer := self._current) is not None:
            led = self._context.assignments.led
            transfer.plans = {
                target: left
                for target, plans in transfer.plans.items()
                if (left := {at: plan for at, plan in plans.items() if led.get(at) == plan.epoch})
            }
            self._set_current(transfer if transfer.plans else None)

    def tick(self) -> None:
        """Advance the timeout, and retry a proposal that finished without changing the table."""
        if (transfer := self._current) is not None:
            transfer.age_ticks += 1
            transfer.is_proposed = transfer.is_proposed and self._proposals.is_pending
            self.try_finish()

    def try_finish(self) -> None:
        """Propose the next epoch once every target has caught up, disconnected or timed out.

        Slots on which it has not caught up keep their leader and replicas. Both results are safe:
        entries committed during the transfer are on a majority of the old and of the new replicas.
        """
        transfer = self._current
        if transfer is None or transfer.is_proposed:
            return
        context, assignments = self._context, self._context.assignments
        peers = {
            name: context.connected[name]
            for name in transfer.plans
            if name in context.connected and name in assignments.members
        }
        if any(
            self._log.is_peer_behind(peer, list(transfer.plans[name]))
            for name, peer in peers.items()
        ):
            # A leadership transfer blocks publishes, so it has the shorter timeout.
            timeout = (
                limits.REPLICA_TRANSFER_TICKS if transfer.paused else limits.REPLICA_CATCH_UP_TICKS
            )
            if transfer.age_ticks < timeout:
                return
        decided: dict[int, SlotPlan] = {}
        for target, plans in transfer.plans.items():
            aborted: Collection[int] = plans
            if target in peers:
                aborted = self._incomplete_slots(transfer, plans, peers[target])
            is_yielding = context.preferred_leaders and transfer.paused
            if is_yielding and assignments.is_undersized and 0 in aborted:
                # This node remains the coordinator, so the other slots would only move back.
                aborted = plans
            self._lag.record_transfer(target, succeeded=len(aborted) < len(plans))
            decided |= plans
            for current, slots in assignments.current_plans(aborted):
                decided |= copy_plan(current, slots)
        transfer.is_proposed = True
        self._proposals.submit(change_slots(decided.values()))

    def _is_close(self, node_id: str) -> bool:
        peer = self._context.connected.get(node_id)
        return peer is not None and self._log.peer_lag(peer) <= limits.REPLICA_BEHIND_MAX

    def _set_current(self, transfer: _Transfer | None) -> None:
        self._current = transfer
        if transfer is None:
            self._roles.set_incoming({})
            self._served.set_paused(())
        else:
            self._roles.set_incoming(transfer.plans)
            self._served.set_paused(transfer.paused)

    def _incomplete_slots(
        self, transfer: _Transfer, plans: Mapping[int, SlotPlan], peer: int
    ) -> list[int]:
        """Return the slots in which the target may be missing entries older than the transfer.

        The target always trails on a busy slot. That is harmless once a newer entry has been
        committed by the joint quorum, unless the target is to become the only replica.
        """
        if not self._log.is_peer_behind(peer, list(plans)):
            return []
        committed = {one.slot: one.committed for one in self._log.positions(list(plans))}
        return [
            slot
            for slot, plan in plans.items()
            if self._log.is_peer_behind(peer, [slot])
            if committed[slot] <= transfer.initial_ends[slot] or len(plan.replicas) == 1
        ]
