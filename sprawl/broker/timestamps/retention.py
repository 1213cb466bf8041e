"""Apply the age limits of the topics that use record time.

Retention by append time also applies to them. It removes records without a timestamp, and those
that are stamped in the future.

Any downtime may have been a jump of the clock, after which correct timestamps would look old. It is
therefore added to the limit, unless the partition's largest timestamp shows that the time has
passed. A clock that is wrong from a node's first start cannot be detected.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from sprawl._native import LogTimestamps
from sprawl.broker.pacing import paced
from sprawl.broker.timestamps.search import ScanBudget, TimeSearch
from sprawl.errors import Unavailable
from sprawl.log.checkpoint.time_index import NO_TIMESTAMP, PartitionId

# A check may read a page from the bucket. It waits for 1% of the age limit, or at most as long as
# Kafka's `log.retention.check.interval.ms`.
_DELAY_MS_MAX: Final = 300_000
_DELAY_SHARE: Final = 100


class _Check(NamedTuple):
    """The start offset that a partition should have until the cutoff passes ``due_ms``.

    The offsets from there to ``gap_end`` have no readable record.
    """

    start: int = -1
    gap_end: int = -1
    due_ms: int = 0


class ExpiredPrefix(NamedTuple):
    """The ``offset`` below which all records are older than ``cutoff_ms``.

    ``kept_ms`` is the timestamp of the record there, if any, or None if the search is unfinished.
    """

    offset: int
    kept_ms: int | None
    cutoff_ms: int


class RecordTimeRetention:
    """Raises the start offset of each led partition past its leading expired records."""

    def __init__(
        self, native: LogTimestamps, open_search: Callable[[PartitionId], TimeSearch]
    ) -> None:
        self._native: Final = native
        self._open_search: Final = open_search
        self._checks: dict[PartitionId, _Check] = {}

    async def remove_expired(self) -> None:
        """Check the partitions that are due. One that cannot be read delays no other."""
        partitions = self._native.expiring_partitions()
        unchecked = _Check()
        self._checks = {one: self._checks.get(one, unchecked) for one in partitions}
        async for partition_id in paced(partitions):
            try:
                await self._check(partition_id)
            except Unavailable:
                continue

    async def _check(self, partition_id: PartitionId) -> None:
        partition = self._native.partition(partition_id)
        if partition is None or (limit := self._native.cutoff(partition_id)) is None:
            return
        age_ms, clock_cutoff_ms, _ = limit
        last = self._checks[partition_id]
        if clock_cutoff_ms <= 0:
            return
        if partition.start == last.start and clock_cutoff_ms <= last.due_ms:
            return
        search = _including_expired(self._open_search(partition_id))
        kept, kept_ms, cutoff_ms = await find_expired_end(search, limit)
        offset = partition.start
        if (offset, kept) != (last.start, last.gap_end):
            # A consumer in the gap before the kept record has missed nothing, and must stay in range.
            offset = await search.find_gap_start(offset, kept)
        if offset > partition.start:
            self._native.remove_older_than(partition_id, offset, cutoff_ms)
            search.disk_waits.schedule_tick()
        due_ms = 0 if kept_ms is None else max(kept_ms, clock_cutoff_ms + _check_delay_ms(age_ms))
        self._checks[partition_id] = _Check(offset, kept, due_ms)


async def find_expired_end(search: TimeSearch, cutoffs: tuple[int, int, int]) -> ExpiredPrefix:
    """Find the records that exceed an age limit, given its ``LogTimestamps.cutoff``. Raises Unavailable."""
    (age_ms, clock_cutoff_ms, cutoff_ms), search = cutoffs, _including_expired(search)
    if clock_cutoff_ms - cutoff_ms > _check_delay_ms(age_ms):
        # Downtime may have been a jump of the clock. Newer records prove that the time has passed.
        largest_ms, _ = await search.find_largest()
        cutoff_ms = min(clock_cutoff_ms, max(cutoff_ms, largest_ms - age_ms))
    return ExpiredPrefix(*await _find_first_kept(search, max(0, cutoff_ms)), cutoff_ms)


def _check_delay_ms(age_ms: int) -> int:
    return min(age_ms // _DELAY_SHARE, _DELAY_MS_MAX)


def _including_expired(search: TimeSearch) -> TimeSearch:
    """Make records count even if their TTL has ended, because that may be due to a wrong clock."""
    return replace(search, now_ns=lambda: 0)


async def _find_first_kept(search: TimeSearch, cutoff_ms: int) -> tuple[int, int | None]:
    budget = ScanBudget()
    async for leaf in search.index.by_offset(*search.offsets, NO_TIMESTAMP):
        if leaf.bound_ms == NO_TIMESTAMP:
            return leaf.start, NO_TIMESTAMP
        if leaf.bound_ms < cutoff_ms:
            continue
        async for start, step in search.scan(leaf, cutoff_ms, budget):
            if step.is_corrupt or step.bound_ms == NO_TIMESTAMP:
                return start, NO_TIMESTAMP
            if step.largest[0] >= cutoff_ms:
                return step.largest[1], step.largest[0]
            if budget.bytes_left <= 0:
                return step.end, None
    return search.offsets[1], NO_TIMESTAMP
