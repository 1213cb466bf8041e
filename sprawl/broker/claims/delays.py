"""Let a partition's retention limits resume once its delayed messages are settled.

The engine holds a delayed message until some minutes after it is due. It does not know that the
message was acknowledged or cancelled before then, so the leader tells it from the claims.
"""

from typing import Final

from sprawl import jobs
from sprawl.broker.claims.service import Claims
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced

_INTERVAL_S: Final = 1.0
_PARTITIONS_PER_ROUND: Final = 1_024


class DelayHolds:
    """Releases the delay holds that stop the retention of a led partition."""

    def __init__(self, engine: Engine, claims: Claims) -> None:
        self._engine: Final = engine
        self._claims: Final = claims

    async def run(self) -> None:
        """Check some partitions about once a second, until cancelled."""
        await jobs.every("broker.delay-holds", _INTERVAL_S, self._release_settled)

    async def _release_settled(self) -> None:
        held = self._engine.partitions_held_by_delays(_PARTITIONS_PER_ROUND)
        local = [self._claims.local(one) async for one in paced(held)]
        if not (found := [one for one in local if (one.settled_offset or 0) > one.start]):
            return
        await self._claims.persist(found)
        async for one in paced(found):
            # A seek may have returned to the messages meanwhile.
            current = self._claims.local(one.partition).settled_offset or 0
            self._engine.release_delay_holds(one.partition, min(current, one.settled_offset or 0))
