"""Executes leadership transfers and replica changes for the slots that this node leads.

Both take the same steps: add the target node to the write quorum, wait for it to catch up, then
propose the next epoch. A leadership transfer also pauses writes while it waits.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.control.commands import SlotPlan, change_slots
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.proposals import Proposals
from sprawl.cluster.replication.reassignment import copy_plan, plan_with_replica
from sprawl.cluster.replication.roles import SlotRoles
from sprawl.cluster.replication.serving import ServedSlots


@dataclass(slots=True)
class _Transfer:
    """A change in progress. A slot leaves it only when its next epoch begins."""

    target: str
    plans: dict[int, SlotPlan]
    initial_ends: dict[int, int] = field(default_factory=dict)
    """The log end of each slot when the target joined the write quorum."""
    age_ticks: int = 0
    is_proposed: bool = False

    @property
    def paused(self) -> Collection[int]:
        """The slots that change leader. They accept no writes, so that the target can catch up."""
        return [slot for slot, plan in self.plans.items() if plan.leader is None]


class Transfers:
    """Executes leadership transfers and replica set changes, one at a time."""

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

    @property
    def is_running(self) -> bool:
        return self._current is not None

    def transfer_leadership(self, epochs: Mapping[int, int], target: str) -> bool:
        """Start moving the leadership of slots to ``target``. Return whether it started.

        ``epochs`` maps slots to epochs. Slots not led here in that epoch are skipped.
        """
        assignments = self._context.assignments
        led = [slot for slot, epoch in epochs.items() if assignments.led.get(slot) == epoch]
        plans: dict[int, SlotPlan] = {}
        for current, slots in assignments.current_plans(led):
            plan = plan_with_replica(current, target, {self._context.me})
            # The first replica wins a tied election.
            order = (target, *plan.replicas[:-1])
            plans |= copy_plan(SlotPlan(plan.slot, plan.epoch, None, order, plan.in_sync), slots)
        return self.start(target, plans)

    def start(self, target: str, plans: dict[int, SlotPlan]) -> bool:
        """Start a leader or replica change by adding ``target`` to the slots' write quorums.

        ``plans`` has each slot's next assignment, which is proposed once ``target`` has caught up.
        Return False during another transfer, or if the target is disconnected or so far behind that
        writes would have to wait for it.
        """
        context = self._context
        peer = context.connected.get(target)
        is_close = peer is not None and self._log.behind(peer) <= limits.REPLICA_BEHIND_MAX
        is_ready = context.table is not None and context.is_participating and not self.is_running
        if not (is_ready and is_close and plans):
            return False
        transfer = _Transfer(target, plans)
        self._set_current(transfer)
        self._roles.apply()
        transfer.initial_ends = {
            slot: end for slot, _, _, end, *_ in self._log.positions() if slot in plans
        }
        if transfer.paused:
            self._served.publish_routes()
        return True

    def drop_finished(self) -> None:
        """Remove the slots whose epoch has ended, and end the transfer if none remain."""
        if (transfer := self._current) is not None:
            led, plans = self._context.assignments.led, transfer.plans.items()
            transfer.plans = {slot: plan for slot, plan in plans if led.get(slot) == plan.epoch}
            self._set_current(transfer if transfer.plans else None)

    def tick(self) -> None:
        """Advance the timeout, and retry a proposal that finished without changing the table."""
        if (transfer := self._current) is not None:
            transfer.age_ticks += 1
            transfer.is_proposed = transfer.is_proposed and self._proposals.is_pending
            self.try_finish()

    def try_finish(self) -> None:
        """Propose the next epoch once the target has caught up, disconnected or timed out.

        Slots on which it has not caught up keep their leader and replicas. Both outcomes are safe:
        entries committed during the transfer are on a majority of the old and of the new replicas.
        """
        transfer = self._current
        if transfer is None or transfer.is_proposed:
            return
        context, assignments = self._context, self._context.assignments
        peer = context.connected.get(transfer.target)
        aborted: Collection[int] = ()
        if peer is None or transfer.target not in assignments.members:
            aborted = transfer.plans
        elif self._log.lacks(peer, list(transfer.plans)):
            # A leadership transfer blocks publishes, so it has the shorter timeout.
            timeout = (
                limits.REPLICA_TRANSFER_TICKS if transfer.paused else limits.REPLICA_CATCH_UP_TICKS
            )
            if transfer.age_ticks < timeout:
                return
            aborted = self._incomplete_slots(transfer, peer)
            is_yielding = context.preferred_leaders and transfer.paused
            if is_yielding and assignments.is_undersized and 0 in aborted:
                # This node remains the coordinator, so the other slots would only move back.
                aborted = transfer.plans
        if not transfer.paused:
            self._lag.record_reassignment(transfer.target, succeeded=not aborted)
        transfer.is_proposed = True
        plans = dict(transfer.plans)
        for current, slots in assignments.current_plans(aborted):
            plans |= copy_plan(current, slots)
        self._proposals.submit(change_slots(plans.values()))

    def _set_current(self, transfer: _Transfer | None) -> None:
        self._current = transfer
        if transfer is None:
            self._roles.set_incoming("", ())
            self._served.set_paused(())
        else:
            self._roles.set_incoming(transfer.target, transfer.plans)
            self._served.set_paused(transfer.paused)

    def _incomplete_slots(self, transfer: _Transfer, peer: int) -> list[int]:
        """Return the slots in which the target may be missing entries older than the transfer.

        The target always trails on a busy slot. That is harmless once a newer entry has been
        committed by the joint quorum, unless the target is to become the only replica.
        """
        committed = {slot: committed for slot, *_, committed in self._log.positions()}
        return [
            slot
            for slot, plan in transfer.plans.items()
            if self._log.lacks(peer, [slot])
            if committed[slot] <= transfer.initial_ends[slot] or len(plan.replicas) == 1
        ]
