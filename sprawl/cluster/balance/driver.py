"""Balancing as the home does it: looks, decides, has slots moved.

In: what the nodes report by gossip, the slot table. Out: calls of ``Spreading.move``. Invariant: nothing is moved while
one node has to lead all slots.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Final, Protocol

from sprawl.clock import Clock
from sprawl.cluster.balance.balancer import Balancer
from sprawl.cluster.balance.planning import Plan
from sprawl.cluster.rates import Rates
from sprawl.limits import BALANCE_LOOK_S

if TYPE_CHECKING:
    from sprawl._native import SlotTable

_log: Final = logging.getLogger("sprawl.cluster")


class Spreading(Protocol):
    """What moves slots; ``sprawl.cluster.replication.Replication``."""

    @property
    def may_spread(self) -> bool:
        """Whether this node is the home, and slots may have leaders of their own now."""

    def move(self, slots: Collection[int], to: str) -> None:
        """Has slots led by another holder; it is seen in the table when that is so."""


class Balancing:
    """What one node does for it, should it be the home."""

    def __init__(
        self,
        spreading: Spreading,
        *,
        loads: Callable[[], Mapping[str, Rates]],
        table: Callable[[], "SlotTable | None"],
        clock: Clock,
    ) -> None:
        self._spreading: Final = spreading
        self._loads: Final = loads
        self._table: Final = table
        self._clock: Final = clock
        self._balancer: Final = Balancer()

    async def run(self) -> None:
        """Looks every few seconds until it is cancelled."""
        while True:
            await asyncio.sleep(BALANCE_LOOK_S)
            self.look()

    def look(self) -> None:
        """Takes the next step, if there is one."""
        table = self._table()
        if table is not None and self._spreading.may_spread:
            self._move(self._balancer.look(self._loads(), table, self._clock.monotonic_ns()))
        else:
            self._balancer.pause()

    def rebalance(self, *, is_dry: bool) -> Plan:
        """The first step of what can be moved now; without ``is_dry`` it is taken, and others follow."""
        loads, table = self._loads(), self._table()
        if table is None or not self._spreading.may_spread:
            return Plan(
                "one node has to lead all slots now, as with fewer than three that hold them, while one of these gets a copy of the log, or two of them have no link to each other"
            )
        plan = self._balancer.ask(loads, table)
        if plan.moves and not is_dry:
            self._balancer.begin(plan, self._clock.monotonic_ns())
            self._move(plan)
        return plan

    def _move(self, plan: Plan) -> None:
        for move in plan.moves:
            count = len(move.slots)
            _log.info(
                "%s: %s shall lead %d slots of %s", plan.reason, move.target, count, move.source
            )
            self._spreading.move(move.slots, move.target)
