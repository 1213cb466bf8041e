"""Suspend retention while there may be a ``hold_retention`` subscription that this node has missed.

A subscription in any slot can hold any topic, so the node normally needs the metadata of all slots.
A slot that no node serves cannot gain a subscription, though. Retention continues without such
slots once every leader confirms that it knows of no other hold in them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl._native import Replicas
from sprawl.common.model import ALL_SLOTS, slots_of
from sprawl.delivery.rpc.messages import ListHolds
from sprawl.delivery.rpc.router import ShardRouter, query_leader
from sprawl.delivery.shards.retention_holds import RetentionHolds
from sprawl.errors import SprawlError
from sprawl.limits import SLOTS_COUNT
from sprawl.system.clock import SECOND_NS

# Longer than a failover, whose new leader may commit a subscription that no other node has seen.
_GRACE_NS: Final = 10 * SECOND_NS
_CONFIRM_INTERVAL_NS: Final = SECOND_NS


class RetentionGate:
    """Decides when this node knows all retention holds."""

    def __init__(
        self, replicas: Replicas, holds: RetentionHolds, now_ns: Callable[[], int]
    ) -> None:
        self._replicas: Final = replicas
        self._holds: Final = holds
        self._now_ns: Final = now_ns
        self.is_complete = False
        """Whether this node has the committed metadata of every slot."""
        self._next_confirmation_ns = now_ns() + _GRACE_NS
        self._confirmation_task: asyncio.Task[None] | None = None
        # Incremented to discard the result of a confirmation that is in progress.
        self._generation = 0

    def suspend(self) -> None:
        """Suspend retention until the holds are known again."""
        self.is_complete = False
        self._generation += 1
        self._next_confirmation_ns = self._now_ns() + _GRACE_NS
        self._replicas.await_retention_holds()

    def tick(self, router: ShardRouter | None) -> None:
        """Resume retention if that is safe. All committed records must have been applied."""
        if self.is_complete:
            return
        if self._replicas.has_all_metadata():
            self.is_complete = True
            self._generation += 1
            self._replicas.mark_holds_loaded()
        elif router is not None and self._now_ns() >= self._next_confirmation_ns:
            self._next_confirmation_ns = self._now_ns() + _CONFIRM_INTERVAL_NS
            if self._confirmation_task is None or self._confirmation_task.done():
                self._confirmation_task = router.spawn(
                    self._confirm_holds_with_leaders(router, self._generation)
                )

    async def _confirm_holds_with_leaders(self, router: ShardRouter, generation: int) -> None:
        is_confirmed = await self._knows_all_holds(router)
        if generation != self._generation:
            return
        if is_confirmed:
            self._replicas.mark_holds_loaded()
        else:
            self._replicas.await_retention_holds()

    async def _knows_all_holds(self, router: ShardRouter) -> bool:
        has_metadata = self._replicas.has_metadata
        missing = slots_of(slot for slot in range(SLOTS_COUNT) if not has_metadata(slot))
        leaders = [node_id for node_id in router.leaders(ALL_SLOTS) if node_id is not None]
        for node_id in leaders:
            try:
                holds = await query_leader(router, node_id, missing, ListHolds(), dict[int, int])
            except SprawlError:
                return False
            known = self._holds.revisions(missing)
            if any(known.get(number, -1) < revision for number, revision in holds.items()):
                return False
        return bool(leaders)
