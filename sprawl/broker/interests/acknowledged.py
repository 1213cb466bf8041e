"""Remove the messages that no consumer needs any more, from topics that ask for it.

Each partition's leader does this, from the partition's interests. It raises the log start offset, and
records the settled ranges above it. Both apply only once the subscriptions' progress is durable, so
a failover cannot return to a removed message.

A restored backup can count messages as ``lost`` that were settled and removed while it was made.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from sprawl import background
from sprawl._native import Engine
from sprawl.broker.interests.blocked import Cause
from sprawl.broker.interests.model import PartitionInterests, Range, intersect_ranges
from sprawl.broker.interests.service import Interests
from sprawl.broker.pacing import paced
from sprawl.delivery.state.records import Partition

if TYPE_CHECKING:
    from sprawl.log.tier import DiskTier

_INTERVAL_S: Final = 1.0
# Longer than the registry takes to apply a committed subscription.
_CONFIRM_DELAY_S: Final = 0.25
# The steps of a search in one round, and how many of them may find ranges. A step passes up to 65,536
# unsettled messages, and finds about 8,192 ranges at most.
_STEPS_MAX: Final = 8
_FINDING_STEPS_MAX: Final = 2
# The newest offsets, which are searched in every round that follows an append.
_NEWEST_OFFSETS: Final = 131_072
# The longest pause after a sweep that found nothing, as a multiple of the rounds that it took.
_IDLE_FACTOR_MAX: Final = 16
_FORGET_ROUNDS: Final = 600

type _Findings = list[list[Range]]
"""The unrecorded ranges that the steps of a round have found, in ascending order."""


@dataclass(slots=True)
class _Sweep:
    """A search for a partition's settled ranges that passes all its unsettled messages in turn."""

    position: int = 0
    rounds: int = 0
    idle_factor: int = 0
    due_round: int = 0
    partition_end: int = 0


class AcknowledgedRetention:
    """Removes settled messages from the led partitions that have acknowledged retention."""

    def __init__(self, engine: Engine, interests: Interests, disk: DiskTier | None) -> None:
        self._engine: Final = engine
        self._disk: Final = disk
        self._interests: Final = interests
        self.finished_round = 0
        """The number of the last round that has ended, even if it failed."""
        self._round = 0
        self._sweeps: dict[Partition, _Sweep] = {}

    async def run(self) -> None:
        """Remove settled messages about once a second, until cancelled."""
        await background.every("broker.acknowledged-retention", _INTERVAL_S, self._run_round)

    def request_removal(self) -> int:
        """Resume all paused sweeps. Return the round that removes the messages settled so far."""
        if not self._engine.settled.has_acknowledged_topic(">"):
            return 0
        for (topic_id, _), sweep in self._sweeps.items():
            sweep.idle_factor, sweep.due_round = 0, self._round
            self._engine.settled.revisit_acknowledged(topic_id)
        # The next round may begin before the latest progress is written.
        return self._round + 2

    async def _run_round(self) -> None:
        self._begin_round()
        try:
            await self._remove_settled()
        finally:
            self.finished_round = self._round

    async def _remove_settled(self) -> None:
        candidates, causes = await self._find_candidates(
            (topic_id, number)
            for topic_id, name, partitions in self._engine.settled.acknowledged_partitions()
            if self._interests.has_subscriptions(name)
            for number, _ in partitions
        )
        found, durable = [], {}
        async for one in paced(await self._collect_interests(candidates)):
            group_offset = one.needed_from("group")
            findings = [it for it in candidates[one.partition] if it[0][0] < group_offset]
            is_unfinished = findings or (candidates[one.partition] and not one.has_all_groups)
            if is_unfinished and (sweep := self._sweeps.get(one.partition)):
                sweep.idle_factor, sweep.due_round = 0, self._round
            if not one.has_all_groups:
                causes[one.partition] = causes[one.partition] or Cause.GROUPS_UNKNOWN
            if max(one.start, group_offset) < one.settled_end:
                # A group's commit reaches only its coordinator.
                self._engine.settled.revisit_acknowledged(one.partition[0])
            if findings or one.removable_end > one.start:
                found.append(one)
                durable[one.partition] = one, findings
        self._interests.blocked.update(causes)
        if not found:
            return
        await self._interests.persist(found)
        await asyncio.sleep(_CONFIRM_DELAY_S)
        # A seek, a new subscription or a group may need the messages again.
        async for one in paced(await self._collect_interests(durable)):
            before, findings = durable[one.partition]
            end = min(before.removable_end, one.removable_end)
            end = min(end, self._interests.local(one.partition).settled_end)
            ranges = [*chain.from_iterable(self._confirm(one, it) for it in findings)]
            if ranges and ranges[-1][1] > (group_offset := before.needed_from("group")):
                ranges = intersect_ranges(ranges, [(0, group_offset)])
            self._engine.settled.remove_acknowledged(one.partition, end, ranges)
        if self._disk is not None:
            # The next write of the progress forgets why these messages were settled. If a crash
            # brought them back after that, the cancelled and skipped ones would look acknowledged.
            await self._disk.save_start_offsets()

    def _begin_round(self) -> None:
        self._round += 1
        if self._round % _FORGET_ROUNDS == 0:
            oldest = self._round - _FORGET_ROUNDS
            self._sweeps = {key: it for key, it in self._sweeps.items() if it.due_round > oldest}

    async def _find_candidates(
        self, partitions: Iterable[Partition]
    ) -> tuple[dict[Partition, _Findings], dict[Partition, Cause | None]]:
        """Return the partitions with messages to remove unless a group needs them.

        Also returns, for all partitions, what keeps their settled messages from being found.
        """
        candidates, causes = {}, {}
        async for partition in paced(partitions):
            one = replace(self._interests.local(partition), has_all_groups=True)
            findings: _Findings = []
            cause = None if one.is_complete else Cause.NOT_LOADED
            if cause is None and one.release_start is not None and one.removable_end < one.end:
                cause = self._interests.locate_unsettled(partition)
                findings = await self._search(one, is_complete=cause is None)
            else:
                self._sweeps.pop(partition, None)
            causes[partition] = cause
            if findings or one.settled_end > one.start:
                candidates[partition] = findings
            if (
                findings
                or cause
                or (partition in self._sweeps and self._sweeps[partition].position)
            ):
                # The search is unfinished, or a group may still need what it has found.
                self._engine.settled.revisit_acknowledged(partition[0])
        return candidates, causes

    async def _search(self, found: PartitionInterests, *, is_complete: bool) -> _Findings:
        """Continue a partition's sweep if it is due, and search its newest messages."""
        sweep = self._sweeps.setdefault(found.partition, _Sweep())
        findings: _Findings = []
        searched_end: int | None = 0
        if sweep.due_round <= self._round:
            findings, searched_end = await self._take_steps(found, sweep.position)
            sweep.position, sweep.rounds = searched_end or 0, sweep.rounds + 1
            sweep.due_round = self._round
            if searched_end is None:
                if is_complete:
                    sweep.due_round += sweep.idle_factor * sweep.rounds
                    sweep.idle_factor = min(2 * sweep.idle_factor + 1, _IDLE_FACTOR_MAX)
                sweep.rounds = 0
        if searched_end is not None and sweep.partition_end != found.end:
            first = max(searched_end, found.end - _NEWEST_OFFSETS)
            findings += (await self._take_steps(found, first))[0]
        sweep.partition_end = found.end
        return findings

    async def _take_steps(
        self, found: PartitionInterests, first: int
    ) -> tuple[_Findings, int | None]:
        """Search from ``first`` on. Also returns the offset at which to continue, if any."""
        findings: _Findings = []
        async for _ in paced(range(_STEPS_MAX)):
            ranges, more = self._interests.removable_ranges(found, first)
            if ranges:
                findings.append(ranges)
            if more is None:
                return findings, None
            first = more
            if len(findings) == _FINDING_STEPS_MAX:
                break
        return findings, first

    async def _collect_interests(self, partitions: Iterable[Partition]) -> list[PartitionInterests]:
        local = [self._interests.local(one) async for one in paced(partitions)]
        return await self._interests.with_groups(local)

    def _confirm(self, found: PartitionInterests, ranges: list[Range]) -> list[Range]:
        """Return the part of one step's ranges that is still removable."""
        current, _ = self._interests.removable_ranges(found, ranges[0][0])
        return ranges if current == ranges else intersect_ranges(ranges, current)
