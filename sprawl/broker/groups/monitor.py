"""Measure the lag of this node's consumer groups in messages and in seconds, and diagnose them.

Consumers commit an unchanged offset again and again, so a commit's time does not show progress. A
stall is found by comparing measurements instead, and a new coordinator starts to time it from zero.

The lag in seconds uses append times, because producers can set any record timestamp.
"""

import random
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from sprawl._native import Engine
from sprawl.broker.diagnosis.group_rules import GroupObservation, PartitionLag, diagnose_group
from sprawl.broker.groups.commit_history import CommitHistory
from sprawl.broker.groups.report import Bounds, GroupReport, PartitionBounds, fetch_bounds
from sprawl.broker.groups.start_offsets import StartOffsets
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.broker.pacing import paced
from sprawl.broker.timestamps.lookup import Query, TimeLookup
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.offset_format import MIRRORED_EPOCH
from sprawl.delivery.state.name_map import NameMap
from sprawl.limits import GROUP_ABANDONED_S
from sprawl.security import rights
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS

_CACHED_TIMES_MAX: Final = 50_000
_LOOKUPS_MAX: Final = 2_000
# How long a gap is still reported after a group has committed beyond it.
_CROSSED_GAP_NS: Final = 86_400 * SECOND_NS

_Stalls = dict[Query | None, int]
"""When a group was first seen at each lagging position or, for None, with records but no position."""


class GroupStatus(NamedTuple):
    """A measured group. ``lag`` and ``lag_s`` are None if they are unknown; see ``GroupReport.lag``."""

    report: GroupReport
    bounds: Bounds
    partitions: Sequence[PartitionLag]
    lag: int | None
    lag_s: float | None
    diagnosis: Diagnosis | None
    stalled: Sequence[PartitionLag] = ()


class _Position(NamedTuple):
    topic: str
    offset: int
    lag: int
    bounds: PartitionBounds
    is_committed: bool

    @property
    def query(self) -> Query:
        return self.bounds.target, max(self.offset, self.bounds.start)


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupMonitor:
    """Measures groups on request. ``stuck`` has those whose last diagnosis was a warning."""

    engine: Engine
    partitions: Partitions | None
    start_offsets: StartOffsets
    times: TimeLookup
    subscription_names: Container[str]
    now_ns: Callable[[], int]
    stuck: NameMap[bool] = field(default_factory=NameMap, init=False)
    _stalls: dict[str, _Stalls] = field(default_factory=dict, init=False)
    _histories: dict[str, CommitHistory] = field(default_factory=dict, init=False)
    # The result of each query, and the partition's end offset at that time.
    _append_times: OrderedDict[Query, tuple[int, int]] = field(
        default_factory=OrderedDict, init=False
    )

    async def measure(
        self,
        reports: Sequence[GroupReport],
        principal: Principal | None = None,
        *,
        reads_log: bool = True,
    ) -> list[GroupStatus]:
        """Measure groups. Where an append time is neither cached nor read, ``lag_s`` is a lower bound."""
        starts = self.start_offsets
        estimated = [starts.apply(one) async for one in paced(reports)]
        bounds = await fetch_bounds(self.engine, self.partitions, estimated)
        await starts.update(reports, bounds, self.now_ns(), reads_log=reads_log)
        reports = [
            starts.mark_unknown(starts.apply(one, bounds), bounds) async for one in paced(reports)
        ]
        positions = [list(_lagging_positions(one, bounds)) async for one in paced(reports)]
        if reads_log:
            await self._load_append_times(positions)
        pairs = paced(zip(reports, positions, strict=True))
        return [
            self._evaluate(report, bounds, lagging, principal) async for report, lagging in pairs
        ]

    def stuck_names(self, after: str) -> Iterator[str]:
        """Yield the names in ``stuck`` above ``after``, in order."""
        while (name := self.stuck.first_name_from(f"{after}\0")) is not None:
            yield name
            after = name

    async def prune(self, exists: Callable[[str], bool]) -> None:
        """Drop the state of the groups that were deleted or have moved."""
        names = {*self._stalls, *self._histories, *self.stuck, *self.start_offsets.names}
        async for name in paced(names):
            if not exists(name):
                self.forget(name)

    def forget(self, name: str) -> None:
        """Drop the state of one group."""
        self._histories.pop(name, None)
        self._stalls.pop(name, None)
        self.stuck.discard(name)
        self.start_offsets.forget(name)

    def _append_time(self, position: _Position) -> int | None:
        append_ns, end = self._append_times.get(position.query, (0, -1))
        return append_ns if append_ns or end == position.bounds.end else None

    async def _load_append_times(self, positions: list[list[_Position]]) -> None:
        ends = {
            one.query: one.bounds.end
            async for of_group in paced(positions)
            for one in of_group
            if one.lag and self._append_time(one) is None
        }
        if not ends:
            return
        # In a fixed order, busy groups could use up every request.
        queries = random.sample(list(ends), min(len(ends), _LOOKUPS_MAX))
        for query, append_ns in (await self.times.find_append_times(queries)).items():
            self._append_times[query] = append_ns, ends[query]
        while len(self._append_times) > _CACHED_TIMES_MAX:
            self._append_times.popitem(last=False)

    def _evaluate(
        self,
        report: GroupReport,
        bounds: Bounds,
        positions: list[_Position],
        principal: Principal | None,
    ) -> GroupStatus:
        name, lag = report.name, report.lag(bounds)
        seen, stalls = self._observe(report, bounds, positions, principal)
        lag_s = None if lag is None else max((one.lag_s for one in seen.partitions), default=0.0)
        may_have_finding = seen.partitions or seen.uncommitted_s or seen.crossed_gap
        diagnosis = diagnose_group(seen) if may_have_finding else None
        if diagnosis is not None and self._is_consumed_elsewhere(report):
            diagnosis = None
        # An unreachable leader must not look like progress.
        if report.is_reachable(bounds):
            if stalls:
                self._stalls[name] = stalls
            else:
                self._stalls.pop(name, None)
            if diagnosis is not None and diagnosis.severity == "warning":
                self.stuck[name] = True
            else:
                self.stuck.discard(name)
        return GroupStatus(report, bounds, seen.partitions, lag, lag_s, diagnosis, seen.stalled)

    def _observe(
        self,
        report: GroupReport,
        bounds: Bounds,
        positions: list[_Position],
        principal: Principal | None,
    ) -> tuple[GroupObservation, _Stalls]:
        now_ns, earlier = self.now_ns(), self._stalls.get(report.name, {})
        used_ns = _last_use_by_topic(report, now_ns)
        stalls: _Stalls = {}
        history = self._histories.get(report.name) or CommitHistory()
        commits_ns = (one.committed.at_ns for one in report.partitions if one.committed is not None)
        history.observe_commit(max(commits_ns, default=0))
        threshold_s = history.stall_threshold_s

        def age_s(at_ns: int) -> float:
            return round(max(0, now_ns - at_ns) / SECOND_NS, 3)

        def describe(position: _Position) -> PartitionLag:
            topic, offset, lag, known, is_committed = position
            append_ns, idle_s = self._append_time(position), age_s(used_ns[topic])
            lag, since_ns = 0 if append_ns == 0 else lag, now_ns
            if lag and idle_s < threshold_s:
                since_ns = stalls[known.target, offset] = earlier.get(
                    (known.target, offset), now_ns
                )
            may_have_lost = is_committed and not known.retention.compacts
            return PartitionLag(
                topic=topic,
                partition=known.target.partition,
                offset=offset,
                lag=lag,
                lag_s=age_s(append_ns or min(since_ns, known.newest_ns or now_ns)) if lag else 0.0,
                idle_s=idle_s,
                stalled_s=age_s(since_ns),
                is_committed=is_committed,
                removed=max(0, known.start - offset) if may_have_lost else 0,
                precedes_gap=is_committed and known.has_lost_tail_after(offset),
                is_past_end=offset > known.end,
                retention_s=known.retention.age_s or inf,
                delays_removal=known.retention.is_acknowledged,
                # A topic that a member subscribes to is never idle.
                is_unsubscribed=bool(report.subscribed_topics) and idle_s >= threshold_s,
            )

        unknown = [
            (one.topic, one.partition)
            for one in report.partitions
            if one.is_start_unknown and age_s(used_ns.get(one.topic, now_ns)) < GROUP_ABANDONED_S
        ]
        if (uncommitted := _partitions_without_position(report, bounds)) or unknown:
            stalls[None] = earlier.get(None, now_ns)
        seen = GroupObservation(
            report.name,
            list(map(describe, positions)),
            has_members=bool(report.members),
            is_rebalancing=report.state == "rebalancing",
            uncommitted_s=age_s(stalls.get(None, now_ns)),
            uncommitted_partitions=uncommitted,
            unknown_partitions=unknown,
            has_offsets=any(one.committed is not None for one in report.partitions),
            has_several_topics=len(used_ns) > 1,
            may_see_retention=rights.may_describe_configs(principal, used_ns),
            stall_threshold_s=threshold_s,
            crossed_gap=_crossed_gap(report, bounds, now_ns),
        )
        if any(one.lag for one in seen.partitions):
            history.observe_lag(now_ns)
            self._histories[report.name] = history
        return seen, stalls

    def _is_consumed_elsewhere(self, report: GroupReport) -> bool:
        """Return True if the consumers share a subscription, or still read the source of a mirror."""
        if group_subscription_name(report.name) in self.subscription_names:
            return True
        return not report.members and all(
            one.committed
            and one.committed.leader_epoch == MIRRORED_EPOCH
            and self.engine.mirrors.get(one.topic)
            for one in report.partitions
        )


def _lagging_positions(report: GroupReport, bounds: Bounds) -> Iterator[_Position]:
    for one in report.partitions:
        if one.position is not None and one.end_offset(bounds) not in (None, one.position):
            known, is_committed = bounds[one.topic][one.partition], one.committed is not None
            yield _Position(one.topic, one.position, one.lag(bounds) or 0, known, is_committed)


def _crossed_gap(report: GroupReport, bounds: Bounds, now_ns: int) -> tuple[str, int, int] | None:
    """Return the topic, partition and previous offset of a recent commit beyond a gap."""
    if (jump := report.last_jump) is None or now_ns - jump.at_ns >= _CROSSED_GAP_NS:
        return None
    known = bounds.get(jump.topic, ())[jump.partition : jump.partition + 1]
    has_gap = any(one.has_lost_tail_after(jump.previous_offset) for one in known)
    return (jump.topic, jump.partition, jump.previous_offset) if has_gap else None


def _partitions_without_position(report: GroupReport, bounds: Bounds) -> list[tuple[str, int]]:
    """Return the subscribed partitions whose records the members may have skipped or be stuck on."""
    if not report.has_kafka_members:
        return []
    counted = {(one.topic, one.partition) for one in report.partitions if one.position is not None}
    return [
        (topic, number)
        for topic in sorted(report.subscribed_topics)
        for number, known in enumerate(bounds.get(topic, ()))
        if known.records and (topic, number) not in counted
    ]


def _last_use_by_topic(report: GroupReport, now_ns: int) -> dict[str, int]:
    """Return when each topic with a position last had a member or a commit."""
    emptied_ns = 0 if report.members else report.rebalanced_ns
    used_ns: dict[str, int] = {}
    for one in report.partitions:
        if one.committed is not None:
            at_ns = now_ns if one.topic in report.subscribed_topics else one.committed.at_ns
            used_ns[one.topic] = max(used_ns.get(one.topic, emptied_ns), at_ns)
        elif one.start_offset is not None and one.topic in report.subscribed_topics:
            used_ns[one.topic] = now_ns
    return used_ns
