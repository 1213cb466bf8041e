"""Give the delayed and failed messages from before feature level 12 their retention holds.

Those releases recorded none. The engine stops a limit at the first old message that this task has not
read yet.

A message is old if it precedes the node's ``holds_since_ns``, which only a cluster that was created
below level 12 has. Each old message is read about once, shortly before its removal, so a partition
within its limits is not read at all.
"""

import asyncio
import logging
from typing import Final, NamedTuple

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.interests.service import Interests
from sprawl.broker.pacing import paced
from sprawl.common.native_types import ReadRequest
from sprawl.delivery.state.records import Partition
from sprawl.errors import Unavailable

_INTERVAL_S: Final = 1.0
# The steps of a partition in one round. They double from 1, so little is read that a limit keeps.
_STEPS_MAX: Final = 1_024
_BACKOFF_S_MAX: Final = 60.0

_log: Final = logging.getLogger("sprawl.broker")


class _Backoff(NamedTuple):
    """The delay after a partition's last failed read, and the event loop time at which it ends."""

    delay_s: float
    until_s: float


class HoldBackfill:
    """Reads the old messages of the led partitions, shortly before a limit would remove them."""

    def __init__(self, engine: Engine, interests: Interests, disk: DiskWaits) -> None:
        self._engine: Final = engine
        self._interests: Final = interests
        self._disk_waits: Final = disk
        self._step_counts: Final[dict[Partition, int]] = {}
        self._backoffs: dict[Partition, _Backoff] = {}

    async def run(self) -> None:
        """Serve the partitions whose limits wait about once a second, until cancelled."""
        await background.every("broker.hold-backfill", _INTERVAL_S, self._run_round)

    async def _run_round(self) -> None:
        now_s = asyncio.get_running_loop().time()
        async for partition in paced(self._engine.holds.partitions_to_backfill()):
            if (backoff := self._backoffs.get(partition)) and now_s < backoff.until_s:
                continue
            try:
                await self._advance(partition)
            except Unavailable as error:
                self._back_off(partition, error)
            else:
                self._backoffs.pop(partition, None)
        # A retry that is long overdue belongs to a partition whose limit no longer waits here.
        self._backoffs = {
            partition: backoff
            for partition, backoff in self._backoffs.items()
            if now_s < backoff.until_s + _BACKOFF_S_MAX
        }

    def _back_off(self, partition: Partition, error: Unavailable) -> None:
        """Delay the next read of a partition, and log the first of its consecutive failures."""
        if (last := self._backoffs.get(partition)) is None:
            topic_id, number = partition
            for _, name, _ in self._engine.topics.for_segment([topic_id]):
                _log.warning(
                    "retention of topic %s partition %d is blocked, because its oldest messages "
                    "must be checked for delayed jobs and cannot be read: %s. Check the disk and "
                    "the bucket, and restore any archived objects",
                    name,
                    number,
                    error.detail,
                )
        delay_s = min(2 * (last.delay_s if last else _INTERVAL_S), _BACKOFF_S_MAX)
        self._backoffs[partition] = _Backoff(delay_s, asyncio.get_running_loop().time() + delay_s)

    async def _advance(self, partition: Partition) -> None:
        count, page = self._step_counts.pop(partition, 1), None
        steps_left = count
        # The leader may change during a wait, so each step needs the failures to be held again.
        while steps_left and self._interests.hold_stored_failures(partition):
            step = self._engine.holds.backfill(partition, page)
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
