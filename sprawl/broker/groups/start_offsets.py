"""Estimate where the members of a Kafka group started in the partitions that have no commit.

``auto.offset.reset`` is known only to the consumers. Whatever its value, they owe a commit for the
records that were appended after they subscribed. Older records count if the members asked a leader
only for the earliest offset. If their requests are unknown or ambiguous, older records count once
the group has committed such records in another partition of the topic, and until then the lag is
unknown. The estimates are kept in memory, so that the rebalances of a consumer that crashes on its
first record do not move them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from sprawl.broker.groups.offset_lookups import client_key
from sprawl.broker.groups.report import Bounds, GroupReport, PartitionBounds, PartitionReport
from sprawl.broker.operations.requests.groups import FindOffsetLookups, LookupTimes
from sprawl.broker.pacing import paced
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offset_format import Committed
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

_LOOKUPS_TIMEOUT_S: Final = 2
# A ListOffsets request this close to a rebalance is attributed to the group.
_RESET_WINDOW_NS: Final = 60 * SECOND_NS


@dataclass(slots=True)
class _TopicStart:
    topic_id: int
    subscribed_ns: int
    end_offsets: dict[int, int] = field(default_factory=dict)
    """The end offset of each partition at ``subscribed_ns``."""
    has_committed_older_records: bool = False
    starts_at_earliest: bool | None = None
    """The start position that the members' ListOffsets requests show, if any."""
    lookups_checked_ns: int = 0

    @property
    def reads_older_records(self) -> bool:
        if self.starts_at_earliest is None:
            return self.has_committed_older_records
        return self.starts_at_earliest

    def is_unknown(self, number: int, known: PartitionBounds) -> bool:
        """Return True if a partition has older records, and nothing shows whether they count."""
        is_ambiguous = self.starts_at_earliest is None and not self.has_committed_older_records
        return is_ambiguous and known.start < self.end_offsets.get(number, known.end)

    def observe_lookups(self, times: LookupTimes, rebalanced_ns: int) -> None:
        # Another application on a member's host can have the same client id.
        since_ns = max(1, self.subscribed_ns - _RESET_WINDOW_NS)
        if times.other_ns >= since_ns:
            self.starts_at_earliest = None if times.earliest_ns else False
        elif since_ns <= times.earliest_ns <= rebalanced_ns + _RESET_WINDOW_NS:
            self.starts_at_earliest = True

    def observe(self, partitions: Sequence[PartitionBounds], commits: dict[int, Committed]) -> None:
        for number, known in enumerate(partitions):
            if (known.newest_ns or 0) <= self.subscribed_ns:
                self.end_offsets.setdefault(number, known.end)
            if (commit := commits.get(number)) and commit.at_ns > self.subscribed_ns:
                is_older = known.start < commit.offset <= self.end_offsets.get(number, 0)
                self.has_committed_older_records |= is_older


class StartOffsets:
    """The estimates for this node's groups."""

    def __init__(
        self,
        partitions: Partitions | None,
        find_lookups: Callable[[FindOffsetLookups], Awaitable[LookupTimes]],
    ) -> None:
        self._find_lookups: Final = find_lookups
        self._partitions: Final = partitions
        self._by_group: Final[dict[str, dict[str, _TopicStart]]] = {}

    @property
    def names(self) -> Iterable[str]:
        """The groups that have an estimate."""
        return self._by_group.keys()

    def forget(self, name: str) -> None:
        """Drop the estimates of a group."""
        self._by_group.pop(name, None)

    async def update(
        self, reports: Sequence[GroupReport], bounds: Bounds, now_ns: int, *, reads_log: bool
    ) -> None:
        """Track the subscribed topics that lack a commit in some partition."""
        async for report in paced(reports):
            if report.has_kafka_members:
                self._track_topics(report, bounds, now_ns)
        tracked = [one for one in reports if reads_log and one.name in self._by_group]
        with suppress(TimeoutError):
            async with asyncio.timeout(_LOOKUPS_TIMEOUT_S):
                await asyncio.gather(
                    *(self._look_up(one.name, bounds) for one in tracked),
                    *(self._check_lookups(one, bounds, now_ns) for one in tracked),
                )

    def apply(self, report: GroupReport, bounds: Bounds | None = None) -> GroupReport:
        """Set each known ``start_offset``. With ``bounds``, set only those that records follow."""
        if not (starts := self._by_group.get(report.name)):
            return report
        rows = {(one.topic, one.partition): one for one in report.partitions}
        # A stopped group that has never committed in a topic will not resume in it.
        used = {one.topic for one in report.partitions if one.committed is not None}
        for topic in starts.keys() & used.union(report.subscribed_topics):
            start, known = starts[topic], () if bounds is None else bounds.get(topic, ())
            for number, end_offset in start.end_offsets.items():
                offset = 0 if start.reads_older_records else end_offset
                row = rows.get((topic, number)) or PartitionReport(topic, number, None, None)
                has_records = bounds is None or (
                    number < len(known)
                    and known[number].target.topic_id == start.topic_id
                    and max(offset, known[number].start) < known[number].end
                )
                if row.committed is None and has_records:
                    rows[topic, number] = replace(row, start_offset=offset)
        return replace(report, partitions=[rows[key] for key in sorted(rows)])

    def mark_unknown(self, report: GroupReport, bounds: Bounds) -> GroupReport:
        """Set ``is_start_unknown`` where records may or may not be lag, adding rows as needed."""
        if report.has_kafka_members:
            topics = set(report.subscribed_topics)
        elif report.generation and report.rebalanced_ns and not report.members:
            # Its former members read whole topics, unlike a consumer that assigns its partitions.
            topics = {one.topic for one in report.partitions if one.committed is not None}
        else:
            return report
        starts = self._by_group.get(report.name, {})
        rows = {(one.topic, one.partition): one for one in report.partitions}
        for topic in topics:
            start = starts.get(topic)
            for number, known in enumerate(bounds.get(topic, ())):
                row = rows.get((topic, number)) or PartitionReport(topic, number, None, None)
                is_waiting = known.records and row.committed is None
                if is_waiting and (start is None or start.is_unknown(number, known)):
                    rows[topic, number] = replace(row, is_start_unknown=True)
        return replace(report, partitions=[rows[key] for key in sorted(rows)])

    def _track_topics(self, report: GroupReport, bounds: Bounds, now_ns: int) -> None:
        commits: dict[str, dict[int, Committed]] = {}
        for one in report.partitions:
            if one.committed is not None:
                commits.setdefault(one.topic, {})[one.partition] = one.committed
        earlier, starts = self._by_group.pop(report.name, {}), {}
        for topic in report.subscribed_topics:
            start, committed = earlier.get(topic), commits.get(topic, {})
            if (partitions := bounds.get(topic)) is not None:
                if len(committed) >= len(partitions):
                    continue
                topic_id = partitions[0].target.topic_id
                if start is None or start.topic_id != topic_id:
                    start = _TopicStart(topic_id, report.rebalanced_ns or now_ns)
                start.observe(partitions, committed)
            if start is not None:
                starts[topic] = start
        if starts:
            self._by_group[report.name] = starts

    async def _look_up(self, name: str, bounds: Bounds) -> None:
        """Search by time in the partitions that got records before the group was first measured."""
        for topic, start in tuple(self._by_group.get(name, {}).items()):
            numbers = range(len(bounds.get(topic, ())))
            keys = [(start.topic_id, one) for one in numbers if one not in start.end_offsets]
            if keys and self._partitions is not None:
                with suppress(SprawlError):
                    found = await self._partitions.offsets(keys, start.subscribed_ns)
                    start.end_offsets.update((key[1], one.at_time) for key, one in found.items())

    async def _check_lookups(self, report: GroupReport, bounds: Bounds, now_ns: int) -> None:
        """Ask one leader of each topic which offsets the members requested after a rebalance."""
        committed = {(it.topic, it.partition) for it in report.partitions if it.committed}
        for topic, start in tuple(self._by_group.get(report.name, {}).items()):
            rebalanced_ns = max(report.rebalanced_ns, start.subscribed_ns)
            if start.lookups_checked_ns > rebalanced_ns + _RESET_WINDOW_NS:
                continue
            waiting = (
                known.target
                for number, known in enumerate(bounds.get(topic, ()))
                if known.records and (topic, number) not in committed
            )
            if report.has_kafka_members and (target := next(waiting, None)) is not None:
                clients = {client_key(it.client_id or "", it.host or "") for it in report.members}
                with suppress(SprawlError):
                    times = await self._find_lookups(FindOffsetLookups(target, sorted(clients)))
                    start.observe_lookups(times, rebalanced_ns)
                    start.lookups_checked_ns = now_ns
