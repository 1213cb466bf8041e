"""Decides when a slot leader starts and stops serving clients.

A new leader may inherit uncommitted entries from earlier epochs. It serves the slot only after
they are committed, and acts as coordinator only after that is true of all its slots.
"""

import logging
from collections.abc import Collection
from typing import Final, Literal

from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.common.model import short_id
from sprawl.limits import SLOTS_COUNT

_log: Final = logging.getLogger("sprawl.cluster")


class ServedSlots:
    """The slots that this node serves, its coordinator role, and the resulting routing table."""

    def __init__(self, context: Context, log: Replicas, effects: Effects) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        self._coordinator_state: Literal["no", "elected", "active"] = "no"
        # None until replication starts: before that, the node serves all slots that it leads.
        self._served: frozenset[int] | None = None
        # Led slots that still have uncommitted inherited entries.
        self._recovering: set[int] = set()
        # Led slots that accept no writes during a leadership transfer.
        self._paused: Collection[int] = ()
        # Led slots without a write quorum.
        self._isolated: set[int] = set()

    @property
    def is_coordinator(self) -> bool:
        """Whether this node leads slot 0 and has started the cluster-wide tasks."""
        return self._coordinator_state == "active"

    @property
    def is_recovering(self) -> bool:
        """Whether a slot or the coordinator role waits for ``check_recovery``."""
        return bool(self._recovering) or self._coordinator_state == "elected"

    def continue_as_coordinator(self) -> None:
        """Mark a formerly single node as coordinator. It already runs the cluster-wide tasks."""
        self._coordinator_state = "active"

    def update_coordinator(self) -> None:
        """Adjust the coordinator role to the slot table."""
        context = self._context
        is_elected = context.assignments.coordinator == context.me and not context.is_rejoining
        if not is_elected and self._coordinator_state != "no":
            self._coordinator_state = "no"
            self._effects.resign_coordinator()
        elif is_elected and self._coordinator_state == "no":
            self._coordinator_state = "elected"

    def drop_lost_slots(self) -> None:
        """Stop serving the slots that this node no longer leads."""
        led = self._context.assignments.led
        if self._served is None:
            self._set_served_slots(frozenset(led if self._context.is_participating else ()))
        else:
            self._set_served_slots(self._served.intersection(led))

    def begin_recovery(self, slots: set[int]) -> None:
        """Hold back newly led slots until the log reports their inherited entries committed."""
        self._recovering = (self._recovering | slots) & self._context.assignments.led.keys()

    def check_recovery(self) -> None:
        """Serve the slots that have recovered, and start as coordinator once all have."""
        if self._context.is_rejoining:
            # The log leads no slot yet, so it would wrongly report nothing to recover.
            return
        if self._recovering:
            remaining = self._recovering.intersection(self._log.unsettled())
            if remaining == self._recovering and not self._may_coordinate():
                return
            self._recovering = remaining
            self.serve_ready_slots()
        elif self._coordinator_state != "elected":
            return
        if self._may_coordinate():
            self._coordinator_state = "active"
            self._effects.become_coordinator()
            _log.info("[Node %s] Became the cluster coordinator", short_id(self._context.me))
        self.publish_routes()

    def _may_coordinate(self) -> bool:
        return self._coordinator_state == "elected" and self._recovering <= self._isolated - {0}

    def serve_ready_slots(self) -> None:
        """Start serving the led slots that are not recovering, paused or isolated.

        A slot that is already served stays served when its epoch changes under the same leader.
        """
        ready = self._context.assignments.led.keys() - self._recovering.union(
            self._paused, self._isolated
        )
        self._set_served_slots((self._served or frozenset()) | ready)

    def set_paused(self, slots: Collection[int]) -> None:
        """Replace the set of slots paused for a leadership transfer, and stop serving them."""
        self._paused = slots
        # Connected consumers would keep writing progress, so the target would never catch up.
        self._set_served_slots((self._served or frozenset()).difference(slots))

    def set_isolated(self, slots: set[int]) -> None:
        """Replace the set of slots without a write quorum, and serve the ones that have left it."""
        self._isolated = slots
        self._set_served_slots((self._served or frozenset()) - slots)
        self.publish_routes()
        self.serve_ready_slots()

    def publish_routes(self) -> None:
        """Route requests by the slot table, treating the slots that are not ready as leaderless."""
        context, table = self._context, self._context.table
        assert table is not None, "routes are derived from a slot table"
        if context.is_rejoining:
            self._effects.route(table.without_leaders(range(SLOTS_COUNT)))
            return
        not_ready = self._recovering.union(self._paused, self._isolated)
        if context.assignments.coordinator == context.me and not self.is_coordinator:
            not_ready.add(0)
        self._effects.route(table.without_leaders(list(not_ready)) if not_ready else table)

    def _set_served_slots(self, slots: frozenset[int]) -> None:
        if slots != self._served:
            self._served = slots
            self._effects.serve_slots(slots)
