"""Moves the slots of new partitions to their leaders before the partitions exist.

A partition's slot is a hash of its topic's name, so a small topic would often have several leaders
on one node. Only slots without a partition of a live topic are moved, so the spread becomes less
even once a cluster has thousands of partitions. Load balancing takes precedence over an override.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from sprawl.cluster.control import ClusterState, levels
from sprawl.cluster.control.commands import Command, OverrideLeaders
from sprawl.cluster.control.state_machine import CommandResult
from sprawl.cluster.leader_spread import plan_spread
from sprawl.cluster.replication.replicator import Replicator
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.errors import SprawlError
from sprawl.limits import CONTROL_PROPOSALS_MAX, LEADER_SPREAD_TIMEOUT_S

_log: Final = logging.getLogger("sprawl.cluster")
_POLL_S: Final = 0.005


class LeaderSpread:
    """Commits leader overrides. Each slot's current leader then transfers it."""

    def __init__(
        self,
        replicator: Replicator,
        state: Callable[[], ClusterState],
        propose: Callable[[Command], Awaitable[CommandResult]],
    ) -> None:
        self._context: Final = replicator.context
        self._preferred: Final = replicator.preferred
        self._state: Final = state
        self._propose: Final = propose
        # A burst of new topics must leave room for the proposals of elections.
        self._proposal_limit: Final = asyncio.Semaphore(CONTROL_PROPOSALS_MAX // 4)

    async def spread(self, slots: Sequence[int], unused: Collection[int]) -> None:
        """Even out the leaders of a topic's ``slots`` by moving ``unused`` ones. Best effort."""
        if not self._is_enabled():
            return
        # The leader of partition 0 is about to store the topic's record.
        movable = set(unused) - {COORDINATOR_SLOT, slots[0]}
        targets = {slot: self._target(slot) for slot in slots}
        try:
            async with asyncio.timeout(LEADER_SPREAD_TIMEOUT_S):
                if chosen := plan_spread(slots, movable, targets):
                    async with self._proposal_limit:
                        await self._propose(OverrideLeaders(tuple(chosen.items())))
                # This includes the transfers of a concurrent request for the same topic.
                while self._is_transfer_pending(movable):  # noqa: ASYNC110 # health has no event
                    await asyncio.sleep(_POLL_S)
        except (TimeoutError, SprawlError) as error:
            _log.debug("The leaders of new partitions are not spread yet: %r", error)

    def _is_enabled(self) -> bool:
        assignments = self._context.assignments
        return (
            self._preferred.is_enabled
            and assignments.is_placed
            and len(assignments.placement.node_ids) > 2
            and not self._state().members_below(levels.LEADER_OVERRIDES)
        )

    def _target(self, slot: int) -> tuple[str, ...]:
        return self._context.assignments.placement.target(slot, self._state().leader_overrides)

    def _is_transfer_pending(self, slots: Collection[int]) -> bool:
        """Return whether an overridden slot has yet to reach a node that can lead it now."""
        state = self._state()
        table = state.table
        assert table is not None, "a cluster with a placement has a slot table"
        fit = self._preferred.fit_nodes() | {self._context.me}
        leaders = {slot: self._target(slot)[0] for slot in slots if slot in state.leader_overrides}
        return any(
            table.leader_id(slot) != name
            for slot, name in leaders.items()
            if name in fit and table.member(name) in table.replicas(slot)
        )
