"""Spreads leadership at rest, by returning each slot to its preferred leader."""

from collections.abc import Iterable

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.cluster.replication.leadership.transfers import Transfers
from sprawl.model import COORDINATOR_SLOT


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
        for name in context.assignments.storage_nodes - fit:
            self._unfit_until_tick[name] = context.ticks + limits.REPLICA_STEP_TICKS
        return {
            name
            for name in fit
            if self._unfit_until_tick.get(name, 0) <= context.ticks
            and not self._lag.is_backing_off(name)
        }
