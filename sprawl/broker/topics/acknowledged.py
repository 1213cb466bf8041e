"""Remove the messages that no consumer needs any more, from topics that ask for it.

Each partition's leader does this, from the partition's claims. An offset is applied only once the
subscriptions' progress is durable, so a failover cannot return to a removed message.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from sprawl import jobs
from sprawl.broker.claims.model import PartitionClaims
from sprawl.broker.claims.service import Claims
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition

_INTERVAL_S: Final = 1.0
# Longer than the registry takes to apply a committed subscription.
_CONFIRM_DELAY_S: Final = 0.25


class AcknowledgedRetention:
    """Raises the log start offsets of the led partitions that have acknowledged retention."""

    def __init__(self, engine: Engine, claims: Claims) -> None:
        self._engine: Final = engine
        self._claims: Final = claims

    async def run(self) -> None:
        """Remove settled messages about once a second, until cancelled."""
        await jobs.every("broker.acknowledged-retention", _INTERVAL_S, self._remove_settled)

    async def _remove_settled(self) -> None:
        found = await self._find_removable(
            (topic_id, number)
            for topic_id, name, starts in self._engine.acknowledged_partitions()
            if self._claims.has_subscriptions(name)
            for number, _ in starts
        )
        if not found:
            return
        durable_ends = {one.partition: one.removable_end for one in found}
        await self._claims.persist(found)
        await asyncio.sleep(_CONFIRM_DELAY_S)
        # A seek, a new subscription or a group may need the messages again.
        async for one in paced(await self._find_removable(durable_ends)):
            settled_end = self._claims.local(one.partition).settled_end
            end = min(durable_ends[one.partition], one.removable_end, settled_end)
            self._engine.remove_acknowledged(one.partition, end)

    async def _find_removable(self, partitions: Iterable[Partition]) -> list[PartitionClaims]:
        """Return the claims of the partitions that have messages to remove."""
        local = [self._claims.local(one) async for one in paced(partitions)]
        found = await self._claims.with_groups([it for it in local if it.settled_end > it.start])
        return [one for one in found if one.removable_end > one.start]
