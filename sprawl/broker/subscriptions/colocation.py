"""Move the owner of a busy subscription to the node that leads all of its partitions.

A job then needs no request between an owner and a shard. The move is an ordinary leadership transfer
of the owner's slot, so no guarantee depends on it. See "Colocation" in docs/design/delivery.md.
"""

import logging
from collections.abc import Iterator
from typing import Final, NamedTuple

from sprawl import jobs
from sprawl._native import Engine
from sprawl.broker.node_view import NodeView
from sprawl.broker.peers import Peers
from sprawl.cluster.colocation import plan_colocation
from sprawl.cluster.placement import placement_of
from sprawl.common.model import short_id, slot_numbers
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import SprawlError
from sprawl.limits import COLOCATION_CHECK_S, COLOCATION_PULLS_MIN

_log: Final = logging.getLogger("sprawl.delivery")


class _Candidate(NamedTuple):
    """A busy subscription, and the other node that leads its partitions."""

    live: LiveSubscription
    leader: str


class Colocation:
    """Finds the subscriptions whose owner should move, among those that this node owns."""

    def __init__(
        self, engine: Engine, view: NodeView, delivery: Subscriptions, peers: Peers
    ) -> None:
        self._engine: Final = engine
        self._view: Final = view
        self._delivery: Final = delivery
        self._peers: Final = peers
        self._previous_candidates: set[_Candidate] = set()

    async def run(self) -> None:
        """Check the subscriptions that are in use, until cancelled."""
        await jobs.every("broker.colocation", COLOCATION_CHECK_S, self.step)

    async def step(self) -> None:
        """Request the moves of the subscriptions that were also candidates in the previous step."""
        candidates, previous = list(self._find_candidates()), self._previous_candidates
        self._previous_candidates = set(candidates)
        if overrides := self._plan([one for one in candidates if one in previous]):
            try:
                await self._peers.override_leaders(overrides)
            except SprawlError as error:
                _log.debug("Will retry moving subscriptions to their partitions: %s", error.detail)

    def _find_candidates(self) -> Iterator[_Candidate]:
        for live in self._delivery.scheduler.active:
            shards = remote_shards_of(live)
            if shards is None or shards.take_pulls_count() < COLOCATION_PULLS_MIN:
                continue
            # A move would close the streams. The owner's slot has the redriven copies.
            is_movable = not live.connections and set(live.native.slots) <= {live.slot}
            if is_movable and (leader := shards.sole_leader) is not None:
                yield _Candidate(live, leader)

    def _plan(self, candidates: list[_Candidate]) -> dict[int, str]:
        if not candidates:
            return {}
        cluster = self._view.cluster
        placement, movable = placement_of(cluster.placement), self._movable_slots(candidates)
        planned: dict[int, str] = {}
        for live, leader in candidates:
            if live.slot not in movable:
                continue
            slots = slot_numbers(int.from_bytes(live.native.remote_slots, "little"))
            overrides = {**cluster.leader_overrides, **planned}
            next_leader = planned.get(slots[0], leader)
            if changes := plan_colocation(live.slot, slots, next_leader, placement, overrides):
                planned |= changes
                target = short_id(placement.target(live.slot, overrides | changes)[0])
                _log.info("Serving subscription %s and its partitions on %s", live.name, target)
        return planned

    def _movable_slots(self, candidates: list[_Candidate]) -> set[int]:
        """Return the candidates' slots that have no partition, and no other subscription in use."""
        by_slot = {live.slot: live for live, _ in candidates}
        movable, active = (
            set(self._engine.unused_slots([*by_slot])),
            self._delivery.scheduler.active,
        )
        for other in self._delivery if movable else ():
            if by_slot.get(other.slot, other) is not other and (
                other in active or other.connections or other.consumers_count
            ):
                movable.discard(other.slot)
        return movable
