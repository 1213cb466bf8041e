"""Search the uploaded records that the local key index no longer covers.

That index has a disk budget, and a restore from the bucket lacks it. To bound the cost, the scan reads
a topic of jobs only from the oldest message that a subscription has not settled. A scan saves its
progress after each page, which stays valid because an offset never gets another message.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Final, NamedTuple

from msgspec import Struct, field

from sprawl._native import Engine, KeyQuery
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.lookup import Position, TopicFilter, read_match
from sprawl.broker.pacing import paced
from sprawl.broker.search.key_index import search_index
from sprawl.broker.topics.names import is_pattern
from sprawl.broker.topics.subscribers import subscriber_ids
from sprawl.common.native_types import ReadRequest
from sprawl.delivery.state.config import DEAD_LETTER_SUFFIX, HISTORY_SUFFIX, history_topic
from sprawl.delivery.state.records import Partition
from sprawl.delivery.state.redrive_topics import is_redrive_topic, is_steps_topic
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict
from sprawl.limits import (
    CLOCK_STEP_S_MAX,
    JOB_HISTORY_SHOWN_MAX,
    KEY_SCAN_RANGES_MAX,
    KEY_SCAN_S_MAX,
)
from sprawl.log.checkpoint.publisher_ids import IndexCoverage
from sprawl.system.clock import SECOND_NS

CLOCK_SKEW_NS: Final = CLOCK_STEP_S_MAX * SECOND_NS
"""How much earlier than its message a job's record can be dated, by another node's clock."""


class _Search(NamedTuple):
    """The records to find by an id, among those that were appended from ``from_ns`` to ``until_ns``."""

    id: str
    query: KeyQuery
    from_ns: int
    until_ns: int
    deadline_s: float

    def check_deadline(self) -> None:
        if time.monotonic() >= self.deadline_s:
            raise Conflict(
                f"the search for id {self.id[:64]!r} in the cloud tier took more than "
                f"{KEY_SCAN_S_MAX} s; repeat the request to continue it, name its topic, "
                "or use the id from its receipt",
                code="search_limit_exceeded",
            )


class _Scanned(Struct):
    """A range of one partition that has been read from a time on, and its last matching offsets."""

    start: int
    end: int
    from_ns: int
    newest_ns: int = 0
    matches: list[int] = []


class CloudKeyScan(Struct, frozen=True):
    """Scans the led partitions. ``index_coverage`` is None without a cloud tier.

    A search raises Conflict at its time limit, or Unavailable.
    """

    engine: Engine
    disk: DiskWaits
    delivery: Subscriptions
    index_coverage: Callable[..., Awaitable[IndexCoverage]] | None
    _saved: OrderedDict[tuple[bytes, Partition], _Scanned] = field(default_factory=OrderedDict)
    # By partition: the coverage and the first uploaded offset at the last check, and its result.
    _checks: OrderedDict[Partition, tuple[IndexCoverage, int, bool]] = field(
        default_factory=OrderedDict
    )

    async def unindexed_until_ns(self) -> int:
        """Return the append time of the last record that the index may lack, or 0."""
        if self.index_coverage is None:
            return 0
        until_ns = (await self.index_coverage(is_cached=True)).complete_after_ns
        return until_ns if until_ns and self.engine.partitions.uploaded_ranges(until_ns) else 0

    async def _coverage(self) -> IndexCoverage:
        return IndexCoverage(0, 0) if self.index_coverage is None else await self.index_coverage()

    async def find(self, key: str, is_wanted: TopicFilter) -> list[Position]:
        """Return the positions of the messages with a publisher's id."""
        if not (until_ns := await self.unindexed_until_ns()):
            return []
        search = _Search(key, KeyQuery.messages(key), 0, until_ns, _deadline_s())
        return await self._scan(search, self._ranges(search, is_wanted, set()))

    async def find_job_records(
        self, job_id: str, is_wanted: TopicFilter, published_ns: int, until_ns: int
    ) -> list[Position]:
        """Return the positions of the records of the jobs that have an id.

        The jobs were published to a wanted topic, at ``published_ns`` or later.
        """
        from_ns = max(0, published_ns - CLOCK_SKEW_NS)
        if from_ns >= until_ns:
            return []
        # The id of a job's steps starts with their topic.
        topic = job_id.partition("/")[0]
        outcome_topics = {topic} if is_steps_topic(topic) else await self._outcome_topics(is_wanted)
        search = _Search(job_id, KeyQuery.job_records(job_id), from_ns, until_ns, _deadline_s())
        return await self._scan(search, self._ranges(search, is_wanted, outcome_topics))

    async def find_in_next_page(
        self, query: KeyQuery, start: Position
    ) -> tuple[list[int], int, bool] | None:
        """Search one page from ``start`` on, or return None if the index covers that offset.

        Return the matching offsets, the page's end, and whether the index covers all later offsets.
        """
        coverage = await self._coverage()
        if not (until_ns := coverage.complete_after_ns):
            return None
        for _, partition, first, end in self.engine.partitions.uploaded_ranges(until_ns):
            if partition == start[:2] and start[2] < end:
                if await self._is_indexed(partition, first, coverage):
                    return None
                offset = max(first, start[2])
                page = await self.disk.page(ReadRequest(*partition, offset, 0, end, 0))
                matches = await asyncio.to_thread(page.find, query)
                return matches, page.end, page.end >= end or page.newest_ns > until_ns
        return None

    async def find_unindexed(self, partitions: set[Partition], since_ns: int) -> list[Partition]:
        """Return the partitions that may have records from ``since_ns`` on which the index lacks."""
        coverage = await self._coverage()
        if coverage.complete_after_ns < since_ns:
            return []
        return [
            partition
            for _, partition, first, _ in self.engine.partitions.uploaded_ranges(
                coverage.complete_after_ns
            )
            if partition in partitions and not await self._is_indexed(partition, first, coverage)
        ]

    async def _scan(
        self, search: _Search, ranges: AsyncIterator[tuple[Partition, int, int]]
    ) -> list[Position]:
        query, from_ns, has_read = search.query, search.from_ns, False
        found: list[Position] = []
        async for partition, start, end in ranges:
            name = query.first + query.last, partition
            scanned = self._saved.get(name)
            if not (
                scanned and scanned.start <= start <= scanned.end and scanned.from_ns <= from_ns
            ):
                scanned = _Scanned(start, start, from_ns)
            while scanned.end < end and scanned.newest_ns <= search.until_ns:
                if has_read:
                    search.check_deadline()
                since_ns = scanned.from_ns if scanned.end == scanned.start else 0
                page = await self.disk.page(ReadRequest(*partition, scanned.end, since_ns, end, 0))
                matches = await asyncio.to_thread(page.find, query)
                scanned.matches = sorted({*scanned.matches, *matches})[-JOB_HISTORY_SHOWN_MAX:]
                scanned.end, scanned.newest_ns, has_read = page.end, page.newest_ns, True
                self._save_progress(name, scanned)
            found += [(*partition, offset) for offset in scanned.matches]
        return found

    def _save_progress(self, search: tuple[bytes, Partition], scanned: _Scanned) -> None:
        self._saved[search] = scanned
        self._saved.move_to_end(search)
        if len(self._saved) > KEY_SCAN_RANGES_MAX:
            self._saved.popitem(last=False)

    async def _outcome_topics(self, is_wanted: TopicFilter) -> set[str]:
        """Return the history and dead-letter topics of the subscriptions that may read a wanted topic."""
        topics: set[str] = set()
        async for name, config in paced(
            [(one.name, one.config) for one in (*self.delivery, *self.delivery.registry.all())]
        ):
            if any(is_pattern(topic) or is_wanted(topic) for topic in config.topics):
                topics |= {history_topic(name), name + DEAD_LETTER_SUFFIX, config.dead_letter}
        return topics

    async def _ranges(
        self, search: _Search, is_wanted: TopicFilter, whole_topics: set[str]
    ) -> AsyncIterator[tuple[Partition, int, int]]:
        """Yield the unsettled offsets of wanted topics, and all of ``whole_topics`` and their copies."""
        coverage = await self._coverage()
        is_job_indexed = search.from_ns > 0 and coverage.has_hashes_of(search.query)
        async for topic, partition, start, end in paced(
            self.engine.partitions.uploaded_ranges(search.until_ns)
        ):
            # Version 0.6.0 could evict later records first, but no history is that old.
            has_copies = is_redrive_topic(topic) and not is_steps_topic(topic)
            if topic in whole_topics or (whole_topics and has_copies):
                first, may_skip = start, topic.endswith(HISTORY_SUFFIX)
            elif is_wanted(topic):
                may_skip = is_job_indexed
                numbers = subscriber_ids(self.delivery, topic)
                first = max(
                    start, min((self._floor(one, partition) for one in numbers), default=end)
                )
            else:
                continue
            if first >= end:
                continue
            last_check = self._checks.get(partition)
            if not (may_skip and await self._is_indexed(partition, start, coverage)):
                yield partition, first, end
            elif last_check is None or last_check[0] != coverage:
                # The check has read a page, and a repeated search will not read it again.
                search.check_deadline()

    async def _is_indexed(self, partition: Partition, start: int, coverage: IndexCoverage) -> bool:
        """Return whether the index has a partition's first uploaded record, and thus all later ones."""
        if coverage.may_have_gaps:
            return False
        checked, checked_start, is_indexed = self._checks.get(partition, (None, 0, False))
        if checked != coverage or not (is_indexed or checked_start == start):
            is_indexed = await self._has_index_entry((*partition, start))
        self._checks[partition] = coverage, start, is_indexed
        self._checks.move_to_end(partition)
        if len(self._checks) > KEY_SCAN_RANGES_MAX:
            self._checks.popitem(last=False)
        return is_indexed

    async def _has_index_entry(self, position: Position) -> bool:
        found = await read_match(self.engine, self.disk, position)
        if found is None or (key := found.stored.get("idempotency_key")) is None:
            return False
        async with aclosing(search_index(self.engine, self.disk, KeyQuery.messages(key))) as groups:
            async for group in groups:
                if position in group:
                    return True
        return False

    def _floor(self, number: int, partition: Partition) -> int:
        """Return the first offset that the subscription with id ``number`` may need."""
        live = self.delivery.table.find(number)
        if live is None or (floor := live.native.kept_from(partition)) is None:
            self.delivery.table.request_shard(number)
            return 0
        return floor


def _deadline_s() -> float:
    return time.monotonic() + KEY_SCAN_S_MAX
