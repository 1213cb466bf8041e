"""Moves the replica sets of the slots that this node leads toward their ring placement."""

from collections.abc import Collection
from operator import attrgetter
from typing import NamedTuple

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.control.commands import SetInSync, SlotPlan
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.health import NodeHealth
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.local_assignments import SlotGroup
from sprawl.cluster.replication.proposals import Proposals
from sprawl.cluster.replication.reassignment import copy_plan, plan_with_replica, target_replicas
from sprawl.cluster.replication.transfers import Transfers
from sprawl.limits import REPLICAS_WANTED_COUNT, SLOTS_COUNT


class _Misplaced(NamedTuple):
    """Slots of one group that should all move to the same replica set."""

    is_fully_replicated: bool
    group: SlotGroup
    target: tuple[str, ...]
    slots: list[int]


class ReplicaPlacement:
    """Chooses the next replica change, which ``Transfers`` then executes."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        proposals: Proposals,
        health: NodeHealth,
        lag: FollowerLag,
        transfers: Transfers,
    ) -> None:
        self._context = context
        self._log = log
        self._proposals = proposals
        self._health = health
        self._lag = lag
        self._transfers = transfers
        self._next_rebalance_tick = 0
        # Cached by table epoch and eligible nodes.
        self._misplaced: list[_Misplaced] = []
        self._cache_key: tuple[int, tuple[str, ...]] = 0, ()

    def reassign(self, throttled: Collection[str]) -> None:
        """Start adding one node to the replica sets that it should be in.

        Under-replicated slots are repaired at once and all together. Other slots are rebalanced in
        small, infrequent steps, and never onto a node whose catch-up is being ``throttled``.
        """
        context = self._context
        is_busy = self._proposals.is_pending or self._transfers.is_running
        if context.table is None or not context.assignments.led or is_busy:
            return
        eligible = self._eligible_nodes()
        if self._cache_key != (context.table.table_epoch, eligible):
            self._cache_key = context.table.table_epoch, eligible
            self._misplaced = self._find_misplaced(eligible)
        if not self._misplaced:
            return
        first = self._misplaced[0]
        incoming = next(name for name in first.target if name not in first.group.replicas)
        if self._lag.is_lagging(incoming):
            return
        if first.is_fully_replicated:
            is_quiet = context.quiet_ticks >= limits.REPLICA_STEP_TICKS
            # A throttled node may lack few but large entries, and would get them in one burst.
            if not is_quiet or context.ticks < self._next_rebalance_tick or incoming in throttled:
                return
            # A step delays publishes by about 50 ms. At this interval it affects one in 200.
            self._next_rebalance_tick = context.ticks + 2 * limits.REPLICA_STEP_TICKS
        count = limits.REPLICA_STEP_SLOTS if first.is_fully_replicated else SLOTS_COUNT
        plans: dict[int, SlotPlan] = {}
        for is_fully_replicated, group, target, slots in self._misplaced:
            is_missing = incoming in target and incoming not in group.replicas
            if is_missing and is_fully_replicated == first.is_fully_replicated:
                plan = plan_with_replica(group.plan(slots[0]), incoming, target)
                plans |= copy_plan(plan, slots[: count - len(plans)])
        self._transfers.start(incoming, plans)

    def mark_pairs_in_sync(self) -> None:
        """Mark two-replica slots as in sync once both replicas have all entries of earlier epochs.

        Every later commit needs both replicas, so either can then be removed without data loss.
        """
        updates = self._context.assignments.unsynced_pairs
        if updates and not self._proposals.is_pending:
            unconfirmed = frozenset(self._log.unconfirmed())
            if ready := tuple(update for update in updates if update[0] not in unconfirmed):
                self._proposals.submit(SetInSync(ready))

    def _eligible_nodes(self) -> tuple[str, ...]:
        """Return the nodes that may be replicas of this node's slots, sorted by id."""
        context = self._context
        eligible = self._lag.eligible_replicas()
        failed = self._health.failed_storage_nodes()
        if len(failed) > 1:
            # Skip the grace period: some slots have no quorum, and that blocks all later acks.
            eligible -= failed
        # A draining node that has given up its assignments must not get them back.
        eligible -= context.draining - context.assignments.storage_nodes
        return tuple(sorted(eligible | {context.me}))

    def _find_misplaced(self, eligible: tuple[str, ...]) -> list[_Misplaced]:
        """Return the led slots that lack one of their target replicas, under-replicated first.

        The hash ring picks the targets from the ``eligible`` nodes.
        """
        misplaced = []
        targets = target_replicas(eligible, self._context.me)
        for group in self._context.assignments.groups:
            if group.leader != self._context.me:
                continue
            replicas = frozenset(group.replicas)
            if len(eligible) < REPLICAS_WANTED_COUNT <= len(replicas):
                # Keep a full replica set until enough nodes are eligible to form another one.
                continue
            is_full = len(replicas.intersection(eligible)) == REPLICAS_WANTED_COUNT
            by_target: dict[tuple[str, ...], list[int]] = {}
            for slot in group.slots:
                if not replicas.issuperset(targets[slot]):
                    by_target.setdefault(targets[slot], []).append(slot)
            misplaced += [_Misplaced(is_full, group, *item) for item in by_target.items()]
        return sorted(misplaced, key=attrgetter("is_fully_replicated"))
