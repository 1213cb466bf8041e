"""Move the owner of a busy subscription to the node that leads all of its partitions.

A job then needs no request between an owner and a shard. The move is an ordinary leadership
transfer of the owner's slot, so no guarantee depends on it. The subscription's records do not
change, so it needs no feature level, and a restored cluster repeats it.
"""

import logging
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from sprawl import background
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
        # For each candidate that shares its slot, another subscription that was in use there.
        self._blockers: dict[LiveSubscription, LiveSubscription] = {}

    async def run(self) -> None:
        """Check the subscriptions that are in use, until cancelled."""
        await background.every("broker.colocation", COLOCATION_CHECK_S, self.step)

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
        # Some candidates can never move, so they must not cause a scan in every step.
        self._blockers = {
            live: other
            for live, _ in candidates
            if (other := self._blockers.get(live)) is not None and self._is_in_use(other)
        }
        candidates = [
            one for one in candidates if one.live not in self._blockers and self._plan_move(one, {})
        ]
        movable = self._movable_slots(candidates) if candidates else set()
        planned: dict[int, str] = {}
        for candidate in candidates:
            live = candidate.live
            if live.slot in movable and (changes := self._plan_move(candidate, planned)):
                planned |= changes
                target = short_id(next(iter(changes.values())))
                _log.info("Serving subscription %s and its partitions on %s", live.name, target)
        return planned

    def _plan_move(self, candidate: _Candidate, planned: Mapping[int, str]) -> dict[int, str]:
        """Return the overrides that a candidate needs in addition to the ``planned`` ones."""
        (live, leader), cluster = candidate, self._view.cluster
        slots = slot_numbers(int.from_bytes(live.native.remote_slots, "little"))
        placement, overrides = (
            placement_of(cluster.placement),
            {**cluster.leader_overrides, **planned},
        )
        return plan_colocation(
            live.slot, slots, planned.get(slots[0], leader), placement, overrides
        )

    def _movable_slots(self, candidates: list[_Candidate]) -> set[int]:
        """Return the candidates' slots that have no partition, and no other subscription in use."""
        movable = set(self._engine.unused_slots([live.slot for live, _ in candidates]))
        users: dict[int, list[LiveSubscription]] = {slot: [] for slot in movable}
        for other in self._delivery if movable else ():
            if other.slot in users and self._is_in_use(other):
                users[other.slot].append(other)
        for live, _ in candidates:
            if others := [one for one in users.get(live.slot, ()) if one is not live]:
                self._blockers[live] = others[0]
                movable.discard(live.slot)
        return movable

    def _is_in_use(self, live: LiveSubscription) -> bool:
        return self._delivery.table.is_owner(live) and bool(
            live in self._delivery.scheduler.active or live.connections or live.consumers_count
        )
