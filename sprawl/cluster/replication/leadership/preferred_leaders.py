"""Spreads leadership at rest, by returning each slot to its preferred leader."""

from collections.abc import Iterable
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.cluster.replication.leadership.transfers import Transfers
from sprawl.common.model import COORDINATOR_SLOT

# The wait before slots return to a node doubles up to this many times while it keeps failing.
_DOUBLINGS_MAX: Final = 3
# Failovers further apart than twice the longest wait are unrelated.
_RELATED_STEPS: Final = 2 << _DOUBLINGS_MAX


class PreferredLeaders:
    """Transfers the led slots for which the placement or an override names another leader.

    Slot 0 and slots that load balancing moved here stay. A slot always leaves a node that is no
    longer among its target replicas, even unless ``is_enabled``.
    """

    def __init__(
        self,
        context: Context,
        log: Replicas,
        health: NodeHealth,
        lag: FollowerLag,
        transfers: Transfers,
    ) -> None:
        self.is_enabled = True
        self._context = context
        self._log = log
        self._health = health
        self._lag = lag
        self._transfers = transfers
        # The epoch in which load balancing made this node the leader of each slot.
        self._pinned_epoch_by_slot: dict[int, int] = {}
        # The tick until which each recently unfit node is given no slots.
        self._unfit_until_tick: dict[str, int] = {}
        self._leaders: frozenset[str] = frozenset()
        # Each node's number of repeated failovers, and the tick at which they are forgotten.
        self._failovers: dict[str, tuple[int, int]] = {}

    def node_restarted(self, node_id: str) -> None:
        """Forget the failovers of a node's earlier process."""
        if self._failovers.pop(node_id, None) and node_id in self._unfit_until_tick:
            until_tick = self._context.ticks + limits.REPLICA_STEP_TICKS
            self._unfit_until_tick[node_id] = min(self._unfit_until_tick[node_id], until_tick)

    @property
    def is_backing_off(self) -> bool:
        """Whether a node that failed repeatedly is still given no slots."""
        repeated = (name for name, (count, _) in self._failovers.items() if count > 1)
        return any(self._unfit_until_tick[name] > self._context.ticks for name in repeated)

    def pin(self, slot_epochs: Iterable[tuple[int, int]]) -> None:
        """Keep slots that are being transferred here, for the epoch that follows the given one."""
        self._pinned_epoch_by_slot.update((slot, epoch + 1) for slot, epoch in slot_epochs)

    def tick(self) -> None:
        """Start a transfer to the preferred leaders that are healthy and have caught up."""
        context, assignments = self._context, self._context.assignments
        fit = self.fit_nodes()
        if not (assignments.is_placed and self._transfers.is_step_due):
            return
        wanted: dict[str, list[int]] = {}
        for group, target, slots in assignments.led_by_target:
            if target[:1] == (context.me,):
                continue
            options = [name for name in target if name in fit and name in group.replicas]
            if not options:
                continue
            if context.me not in target:
                wanted.setdefault(options[0], []).extend(slots)
            elif self.is_enabled and options[0] == target[0] and not assignments.is_undersized:
                wanted.setdefault(target[0], []).extend(
                    slot
                    for slot in slots
                    if slot != COORDINATOR_SLOT
                    and self._pinned_epoch_by_slot.get(slot) != group.epoch
                )
        self._transfers.transfer_leadership(
            {
                name: self._log.caught_up(context.connected[name], slots, limits.REPLICA_BEHIND_MAX)
                for name, slots in wanted.items()
            }
        )

    def fit_nodes(self) -> set[str]:
        """Return the peers that can lead and were not recently down, draining or partitioned."""
        context, health = self._context, self._health
        fit = health.transfer_candidates() - context.stalled - context.without_bucket
        fit = {name for name in fit if not health.is_partitioned(name)}
        before, self._leaders = self._leaders, context.assignments.replaceable_leaders
        for name in context.assignments.storage_nodes - fit - {context.me}:
            is_deposed = name in before - self._leaders - context.draining
            self._exclude_node(name, is_deposed=is_deposed)
        return {
            name
            for name in fit
            if self._unfit_until_tick.get(name, 0) <= context.ticks
            and not self._lag.is_backing_off(name)
        }

    def _exclude_node(self, node_id: str, *, is_deposed: bool) -> None:
        """Give an unfit node no slots for a while, and for longer after each failover.

        An overloaded node recovers once it leads nothing, and would fail again with its slots.
        """
        ticks, step_ticks = self._context.ticks, limits.REPLICA_STEP_TICKS
        count, expiry_tick = self._failovers.get(node_id, (0, 0))
        count = (count if ticks < expiry_tick else 0) + is_deposed
        if is_deposed:
            self._failovers[node_id] = count, ticks + _RELATED_STEPS * step_ticks
        doublings = min(max(count - 1, 0), _DOUBLINGS_MAX)
        self._unfit_until_tick[node_id] = ticks + (step_ticks << doublings)
