"""Remove the messages that no consumer needs any more, from topics that ask for it.

Each partition's leader does this, from the partition's claims. It raises the log start offset, and
records the settled ranges above it. Both apply only once the subscriptions' progress is durable, so
a failover cannot return to a removed message.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from sprawl import jobs
from sprawl.broker.claims.model import PartitionClaims, Range, intersect_ranges
from sprawl.broker.claims.service import Claims
from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition

_INTERVAL_S: Final = 1.0
# Longer than the registry takes to apply a committed subscription.
_CONFIRM_DELAY_S: Final = 0.25
# The unsettled messages that one step of a search visits.
_STEP_MESSAGES_MAX: Final = 8_192
# A partition without new messages or new settled ranges is searched at least once in this many rounds.
_IDLE_ROUNDS_MAX: Final = 16
_FORGET_ROUNDS: Final = 600


@dataclass(slots=True)
class _Search:
    """The position of the search for a partition's settled ranges.

    Each round takes one step through the older unsettled messages, and one through the newest.
    """

    first: int = 0
    newest: int = 0
    partition_end: int = 0
    idle_rounds: int = 0
    due_round: int = 0


class AcknowledgedRetention:
    """Removes settled messages from the led partitions that have acknowledged retention."""

    def __init__(self, engine: Engine, claims: Claims) -> None:
        self._engine: Final = engine
        self._claims: Final = claims
        self._round = 0
        self._searches: dict[Partition, _Search] = {}

    async def run(self) -> None:
        """Remove settled messages about once a second, until cancelled."""
        await jobs.every("broker.acknowledged-retention", _INTERVAL_S, self._remove_settled)

    async def _remove_settled(self) -> None:
        self._begin_round()
        starts = await self._find_candidates(
            (topic_id, number)
            for topic_id, name, partitions in self._engine.acknowledged_partitions()
            if self._claims.has_subscriptions(name)
            for number, _ in partitions
        )
        found, durable = [], {}
        async for one in paced(await self._collect_claims(starts)):
            ranges = self._removable_ranges(one, starts[one.partition])
            if not self._has_new_ranges(one.partition, ranges):
                ranges = []
            elif search := self._searches.get(one.partition):
                search.idle_rounds, search.due_round = 0, self._round
            if max(one.start, one.needed_from("group")) < one.settled_end:
                # A group's commit reaches only its coordinator.
                self._engine.revisit_acknowledged(one.partition[0])
            if ranges or one.removable_end > one.start:
                found.append(one)
                durable[one.partition] = one.removable_end, ranges
        if not found:
            return
        await self._claims.persist(found)
        await asyncio.sleep(_CONFIRM_DELAY_S)
        # A seek, a new subscription or a group may need the messages again.
        async for one in paced(await self._collect_claims(durable)):
            end, ranges = durable[one.partition]
            end = min(end, one.removable_end, self._claims.local(one.partition).settled_end)
            if ranges:
                current = self._removable_ranges(one, starts[one.partition])
                # The next round raises the log start offset past the others.
                above = intersect_ranges(current, [(one.removable_end, one.end)])
                ranges = intersect_ranges(ranges, above)
            self._engine.remove_acknowledged(one.partition, end, ranges)

    def _begin_round(self) -> None:
        self._round += 1
        if self._round % _FORGET_ROUNDS == 0:
            oldest = self._round - _FORGET_ROUNDS
            self._searches = {
                key: it for key, it in self._searches.items() if it.due_round > oldest
            }

    async def _find_candidates(self, partitions: Iterable[Partition]) -> dict[Partition, list[int]]:
        """Return the partitions with messages to remove unless a group needs them.

        Each has the offsets at which this round searches for settled ranges.
        """
        candidates = {}
        async for partition in paced(partitions):
            one = self._claims.local(partition)
            starts = self._advance_search(replace(one, has_all_groups=True))
            if starts or one.settled_end > one.start:
                candidates[partition] = starts
            if starts or (partition in self._searches and self._searches[partition].first):
                # The search is unfinished, or a group may still need what it has found.
                self._engine.revisit_acknowledged(partition[0])
        return candidates

    def _advance_search(self, found: PartitionClaims) -> list[int]:
        """Take the next steps of a search, and return their offsets if they found new ranges."""
        search = self._searches.get(found.partition) or _Search()
        if search.due_round > self._round and search.partition_end == found.end:
            return []
        starts = [search.first]
        ranges, more = self._claims.removable_ranges(found, search.first, _STEP_MESSAGES_MAX)
        if more is not None:
            starts.append(max(more, search.newest))
            ranges += self._claims.removable_ranges(found, starts[-1], _STEP_MESSAGES_MAX)[0]
        ranges = intersect_ranges(ranges, [(found.removable_end, found.end)])
        if not ranges and more is None and not search.first:
            self._searches.pop(found.partition, None)
            return []
        search.first, search.partition_end = more or 0, found.end
        search.newest = max(search.newest, ranges[-1][0] if ranges else 0)
        if more is None:
            search.idle_rounds = min(2 * search.idle_rounds + 1, _IDLE_ROUNDS_MAX)
        search.due_round = self._round + (search.idle_rounds if more is None else 0)
        self._searches[found.partition] = search
        return starts if self._has_new_ranges(found.partition, ranges) else []

    async def _collect_claims(self, partitions: Iterable[Partition]) -> list[PartitionClaims]:
        local = [self._claims.local(one) async for one in paced(partitions)]
        return await self._claims.with_groups(local)

    def _removable_ranges(self, found: PartitionClaims, starts: list[int]) -> list[Range]:
        ranges: list[Range] = []
        for start in starts:
            first = max(start, ranges[-1][1]) if ranges else start
            ranges += self._claims.removable_ranges(found, first, _STEP_MESSAGES_MAX)[0]
        return ranges

    def _has_new_ranges(self, partition: Partition, ranges: list[Range]) -> bool:
        return bool(ranges) and self._engine.has_unrecorded_offsets(partition, ranges)
