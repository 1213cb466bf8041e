"""Moves the replica sets of the slots that this node leads toward the placement."""

import logging
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.control.commands import ChangePlacement, SetInSync, SlotPlan, change_slots
from sprawl.cluster.placement import replication_factor
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.proposals import Proposals
from sprawl.cluster.replication.leadership.transfers import Transfers
from sprawl.cluster.replication.reassignment import copy_plan, plan_with_replica
from sprawl.common.model import short_id
from sprawl.limits import REPLICAS_WANTED_COUNT

_log: Final = logging.getLogger("sprawl.cluster")


class ReplicaPlacement:
    """Chooses the next replica changes, which ``Transfers`` then executes."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        proposals: Proposals,
        lag: FollowerLag,
        transfers: Transfers,
    ) -> None:
        self._context = context
        self._log = log
        self._proposals = proposals
        self._lag = lag
        self._transfers = transfers
        # Consecutive ticks for which each storage node has been dead.
        self._dead_ticks_by_node: dict[str, int] = {}

    def promote_learners(self) -> None:
        """Start adding one caught-up learner to each led slot that has one."""
        context, assignments = self._context, self._context.assignments
        if not (assignments.is_placed and assignments.promotable and self._transfers.is_step_due):
            return
        chosen: set[int] = set()
        plans: dict[str, dict[int, SlotPlan]] = {}
        for learner, slots in assignments.promotable.items():
            peer = context.connected.get(learner)
            is_unfit = learner in context.draining and learner not in assignments.storage_nodes
            if peer is None or is_unfit or self._lag.is_backing_off(learner):
                continue
            free = [slot for slot in slots if slot not in chosen]
            ready = self._log.caught_up(peer, free, limits.REPLICA_BEHIND_MAX)
            chosen.update(ready)
            for current, same in assignments.current_plans(ready):
                for target, moved in assignments.placement.by_target(same).items():
                    plan = plan_with_replica(current, learner, {*target, context.me}, context.dead)
                    plans.setdefault(learner, {}).update(copy_plan(plan, moved))
        self._transfers.start(plans)

    def remove_surplus_replicas(self) -> None:
        """Remove one replica from each led slot that has more than its target.

        This is how a slot with fewer than three copies completes a move. The remaining replicas
        are all in every quorum, and at least one of them has each committed entry.
        """
        me, assignments = self._context.me, self._context.assignments
        # Without process groups, a small placement has only lost nodes, and extra copies must stay.
        has_few = assignments.placement.copies < REPLICAS_WANTED_COUNT and any(
            node.process_group for node in self._context.placed
        )
        if not (has_few and assignments.is_placed and self._transfers.is_step_due):
            return
        plans: dict[int, SlotPlan] = {}
        for group, target, slots in assignments.led_by_target:
            if me in target and {*target} < {*group.replicas}:
                removed = max({*group.replicas} - {*target})
                kept = [name for name in group.replicas if name != removed]
                plans |= copy_plan(SlotPlan(0, group.epoch, me, kept, (me,)), slots)
        if plans and (ready := sorted(plans.keys() - set(self._log.unconfirmed()))):
            self._proposals.submit(change_slots(plans[slot] for slot in ready))

    def replace_failed_nodes(self) -> None:
        """On the Raft leader, remove a long-failed node from the placement if others can cover.

        Every node counts the time, so that a change of Raft leader does not restart it. There is no
        delay if a live leader has lost both followers, because only a new replica lets it commit.
        """
        context, assignments = self._context, self._context.assignments
        placed = assignments.placement.node_ids
        # A stalled node stays: moving data off a full disk would fill the others in turn.
        failed = context.dead & placed
        self._dead_ticks_by_node = {
            name: self._dead_ticks_by_node.get(name, 0) + 1 for name in sorted(failed)
        }
        is_deciding = context.raft_leader == context.me and assignments.is_placed
        if not (failed and is_deciding) or self._proposals.is_pending:
            return
        live = (node for node in context.placed if node.node_id not in failed)
        if replication_factor(live) < REPLICAS_WANTED_COUNT:
            return
        blocking = {
            name
            for group in (assignments.groups if len(failed) > 1 else ())
            if failed.issuperset({*group.replicas} - {group.leader}) and group.leader not in failed
            for name in group.replicas
            if group.leader is not None
        }
        for name, ticks in self._dead_ticks_by_node.items():
            if ticks >= limits.REPLICA_REPLACE_TICKS or name in blocking:
                _log.warning("Node %s is unavailable: moving its replicas", short_id(name))
                self._proposals.submit(ChangePlacement(removed=(name,)))
                return

    def mark_pairs_in_sync(self) -> None:
        """Mark two-replica slots as in sync once both replicas have all entries of earlier epochs.

        Every later commit needs both replicas, so either can then be removed without data loss.
        """
        updates = self._context.assignments.unsynced_pairs
        if updates and not self._proposals.is_pending:
            unconfirmed = frozenset(self._log.unconfirmed())
            if ready := tuple(update for update in updates if update[0] not in unconfirmed):
                self._proposals.submit(SetInSync(ready))
