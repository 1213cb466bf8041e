"""Give the delayed and failed messages from before feature level 12 their retention holds.

Those releases recorded none. The engine stops a limit at the first old message that this job has not
read yet. See "Delay holds" in ``docs/design/delivery.md``.
"""

import asyncio
from contextlib import suppress
from typing import Final

from sprawl import jobs
from sprawl.broker.claims.service import Claims
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition
from sprawl.errors import Unavailable
from sprawl.native_types import ReadRequest

_INTERVAL_S: Final = 1.0
# The steps of a partition in one round. They double from 1, so little is read that a limit keeps.
_STEPS_MAX: Final = 1_024


class HoldBackfill:
    """Reads the old messages of the led partitions, shortly before a limit would remove them."""

    def __init__(self, engine: Engine, claims: Claims, disk: DiskWaits) -> None:
        self._engine: Final = engine
        self._claims: Final = claims
        self._disk_waits: Final = disk
        self._step_counts: Final[dict[Partition, int]] = {}

    async def run(self) -> None:
        """Serve the partitions whose limits wait about once a second, until cancelled."""
        await jobs.every("broker.hold-backfill", _INTERVAL_S, self._run_round)

    async def _run_round(self) -> None:
        async for partition in paced(self._engine.partitions_to_backfill()):
            # The disk or the bucket reports its own failure, and the other partitions can continue.
            with suppress(Unavailable):
                await self._advance(partition)

    async def _advance(self, partition: Partition) -> None:
        count, page = self._step_counts.pop(partition, 1), None
        steps_left = count
        # The leader may change during a wait, so each step needs the failures to be held again.
        while steps_left and self._claims.hold_stored_failures(partition):
            step = self._engine.backfill_holds(partition, page)
            if isinstance(step, ReadRequest):
                page = await self._disk_waits.page(step)
                if page.end <= step.offset:
                    return
            elif step:
                steps_left -= 1
                await asyncio.sleep(0)
            else:
                return
        if not steps_left:
            self._step_counts[partition] = min(2 * count, _STEPS_MAX)
