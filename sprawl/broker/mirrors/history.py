"""Serve what a copier must know about earlier runs. Runs on the coordinator.

A copier has no storage of its own. It must not create a topic again that was promoted and then
deleted, so the topic's leader stores its name and source here before the deletion. The promotion
itself needs no coordinator.

The target can have ACLs of its own, so a copier deletes only those that came from the source. It
adds a binding's digest here before it creates the binding, and removes the digest after the
deletion.
"""

import time
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final

from sprawl.broker.operations.requests.mirrors import RememberPromotion
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.mirrors import CopiedAcl, MirrorRecords, Promotion
from sprawl.delivery.state.name_map import NameMap
from sprawl.errors import Conflict
from sprawl.security.fair_share import Owner, owner_of


class MirrorHistory:
    """The promoted topics, including those that no longer exist, and the copied ACLs."""

    def __init__(self, table: MirrorRecords, slots: ServedSlots) -> None:
        self._table: Final = table
        self._slots: Final = slots
        self._engine: Final = slots.engine

    async def require_current(self) -> None:
        """Raise Unavailable unless this node has all entries. Call this before reading them."""
        await self._slots.confirm(COORDINATOR_SLOT, time.monotonic())

    def promotions(self, after: str) -> Iterator[list[Promotion]]:
        """Yield the promotions of each topic name above ``after``, in name order."""
        by_topic = attrgetter("topic")
        known = [
            Promotion(*one) for one in sorted(self._engine.mirrors.promoted()) if one[0] > after
        ]
        stored = (
            one for some in _values_after(self._table.promotions, after) for one in tuple(some)
        )
        for name, found in groupby(merge(known, stored, key=by_topic), by_topic):
            # A new mirror with the name needs the ACLs of its source again.
            mirror = self._engine.mirrors.get(name)
            current = {one for one in found if mirror is None or one.cluster_id != mirror[3]}
            if current:
                yield sorted(current, key=attrgetter("cluster_id", "topic_id"))

    async def remember_promotion(self, request: RememberPromotion) -> None:
        """Durably store a promotion. Raises RateLimited, Timeout or Unavailable."""
        self._slots.require(COORDINATOR_SLOT)
        promotion = Promotion(request.topic, request.cluster_id, request.topic_id)
        self._table.add([promotion], owner_of(request.credential, request.topic))
        await self._wait_durable()

    async def forget_promotions(self, topic: str) -> int:
        """Durably delete the promotions of a topic name, and return their number.

        Raises Conflict while the promoted topic exists or can be restored.
        """
        await self.require_current()
        if any(name == topic for name, *_ in self._engine.mirrors.promoted()):
            raise Conflict(
                f"the promoted topic {topic} still has its messages; delete it, and then run "
                f"`sprawlctl topic purge {topic}`",
                code="topic_conflict",
            )
        found = tuple(self._table.promotions.get(topic, ()))
        self._table.remove(found)
        await self._wait_durable()
        return len(found)

    async def copied_acls(self, after: str) -> Iterator[CopiedAcl]:
        """Return the copied ACLs whose ``sort_key`` is above ``after``, in that order."""
        await self.require_current()
        return _values_after(self._table.acls, after)

    async def update_copied_acls(
        self, cluster_id: str, added: Sequence[str], removed: Sequence[str], credential: str
    ) -> None:
        """Durably add and remove the digests of a source's ACLs. Raises RateLimited."""
        self._slots.require(COORDINATOR_SLOT)
        author = Owner("credential", credential)
        self._table.add((CopiedAcl(cluster_id, one) for one in added), author)
        self._table.remove(CopiedAcl(cluster_id, one) for one in removed)
        await self._wait_durable()

    async def _wait_durable(self) -> None:
        await self._slots.disk_waits.synced(self._engine.mark())


def _values_after[V](names: NameMap[V], after: str) -> Iterator[V]:
    while (name := names.first_name_from(f"{after}\0")) is not None:
        yield names[name]
        after = name
