"""Keep a partition's retention limits working while they stop at a delayed message.

The engine holds a delayed message, and everything after it, until some minutes after it is due. It does
not know what the subscriptions have settled, so the leader tells it from the claims.
"""

import asyncio
from itertools import islice
from typing import Final, NamedTuple

from sprawl import jobs
from sprawl.broker.claims.model import PartitionClaims, Range, intersect_ranges
from sprawl.broker.claims.service import Claims
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition

_INTERVAL_S: Final = 1.0
_PARTITIONS_PER_ROUND: Final = 1_024
# The unsettled messages that one round visits in a partition.
_STEP_MESSAGES_MAX: Final = 4_096
# Longer than the registry takes to apply a committed subscription.
_CONFIRM_DELAY_S: Final = 0.25


class _Step(NamedTuple):
    """The settled ranges from ``first`` on that exceed a partition's size or count limit."""

    found: PartitionClaims
    first: int
    ranges: list[Range]
    next_offset: int | None


class DelayHolds:
    """Releases the holds on settled messages, and removes settled messages behind the other holds."""

    def __init__(self, engine: Engine, claims: Claims) -> None:
        self._engine: Final = engine
        self._claims: Final = claims
        # Where the search continues, in the partitions that have many unsettled messages.
        self._next_offsets: Final[dict[Partition, int]] = {}
        # The end of the ranges that were recorded for each partition, until its log start passes it.
        self._recorded_ends: Final[dict[Partition, int]] = {}

    async def run(self) -> None:
        """Check some partitions about once a second, until cancelled."""
        await jobs.every("broker.delay-holds", _INTERVAL_S, self._run_round)

    async def _run_round(self) -> None:
        self._delete_passed_ranges()
        engine, steps = self._engine, []
        async for partition in paced(engine.partitions_held_by_delays(_PARTITIONS_PER_ROUND)):
            step = self._find_settled(partition, self._next_offsets.pop(partition, 0))
            if step.next_offset is not None:
                self._next_offsets[partition] = step.next_offset
            is_released = step.found.settled_end > step.found.start
            if is_released or engine.has_unrecorded_offsets(partition, step.ranges):
                steps.append(step)
        while len(self._next_offsets) > _PARTITIONS_PER_ROUND:
            del self._next_offsets[next(iter(self._next_offsets))]
        if not steps:
            return
        await self._claims.persist(one.found for one in steps)
        await asyncio.sleep(_CONFIRM_DELAY_S)
        # A seek or a new subscription may need the messages again.
        async for durable in paced(steps):
            partition = durable.found.partition
            current = self._find_settled(partition, durable.first)
            offset = min(durable.found.settled_end, current.found.settled_end)
            engine.release_delay_holds(partition, offset)
            if ranges := intersect_ranges(durable.ranges, current.ranges):
                engine.remove_settled(partition, ranges)
                recorded_end = self._recorded_ends.get(partition, 0)
                self._recorded_ends[partition] = max(recorded_end, ranges[-1][1])

    def _delete_passed_ranges(self) -> None:
        for partition in list(islice(self._recorded_ends, _PARTITIONS_PER_ROUND)):
            end, bounds = (
                self._recorded_ends.pop(partition),
                self._engine.partition_bounds(partition),
            )
            if bounds is not None and bounds[0] < end:
                self._recorded_ends[partition] = end
            else:
                self._engine.remove_settled(partition, [])

    def _find_settled(self, partition: Partition, first: int) -> _Step:
        found, end = self._claims.local(partition), self._engine.limit_offset(partition)
        if found.release_start is None:
            # A reader may have skipped a delayed message that a later worker needs.
            return _Step(found, first, [], None)
        # The limit itself removes the settled prefix, once its hold is released.
        start = max(first, found.release_start, found.settled_end)
        ranges, next_offset = self._claims.settled_ranges(partition, start, end, _STEP_MESSAGES_MAX)
        return _Step(found, first, ranges, next_offset)
