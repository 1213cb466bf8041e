"""Report the members, offsets and lag of the consumer groups that this node coordinates."""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from sprawl._native import Engine
from sprawl.broker.pacing import paced
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import current_topic, partition_keys
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import PartitionInfo, TopicInfo
from sprawl.delivery.groups.consumer_protocol import CONSUMER, assigned_partitions
from sprawl.delivery.groups.jumps import OffsetJump
from sprawl.delivery.groups.offset_format import Committed
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import SprawlError, Unavailable

_LOOKUPS_AT_ONCE: Final = 8
_LOOKUPS_TIMEOUT_S: Final = 3
# A restore or a crash skips a multiple of this many offsets (``LOST_TAIL_OFFSETS`` in the engine).
_LOST_TAIL_OFFSETS: Final = 1 << 24

State = Literal["empty", "rebalancing", "stable"]


class PartitionBounds(Struct, frozen=True):
    """A partition's offsets and record count, and the append time of its last record."""

    target: TopicPartition
    start: int
    end: int
    records: int
    newest_ns: int | None
    retention: Retention
    committed_counts: dict[int, int] | None = None
    """The number of stable messages from a group's offset on, unless every offset has one."""

    def has_lost_tail_after(self, offset: int) -> bool:
        """Return True if a restore or a crash has probably skipped offsets after ``offset``."""
        offsets, empty = self.end - max(self.start, offset), self.end - self.start - self.records
        is_gap = offsets > self.records and min(offsets, empty) >= _LOST_TAIL_OFFSETS
        # Compaction and acknowledged retention leave gaps too.
        return is_gap and not (self.retention.compacts or self.retention.is_acknowledged)


Bounds = Mapping[str, Sequence[PartitionBounds]]
"""The partitions of the reachable topics."""


class MemberReport(Struct, frozen=True):
    """A member and its (topic, partition) pairs. Members of a legacy group have only an id."""

    member_id: str
    partitions: Sequence[tuple[str, int]]
    instance_id: str | None = None
    client_id: str | None = None
    host: str | None = None


class PartitionReport(Struct, frozen=True):
    """A group's position in one partition."""

    topic: str
    partition: int
    member_id: str | None
    committed: Committed | None
    start_offset: int | None = None
    """Where the members are assumed to have started, if there is no commit."""
    is_start_unknown: bool = False
    """Whether the members may have started earlier, so that ``lag`` is at best a lower bound."""

    @property
    def position(self) -> int | None:
        """The offset from which lag is counted."""
        return self.start_offset if self.committed is None else self.committed.offset

    def end_offset(self, bounds: Bounds) -> int | None:
        """Return the partition's end offset, or None if it is unknown."""
        known = bounds.get(self.topic, ())
        return known[self.partition].end if self.partition < len(known) else None

    def lag(self, bounds: Bounds) -> int | None:
        """Estimate the records from ``position`` on. None if either end is unknown."""
        if (offset := self.position) is None or self.end_offset(bounds) is None:
            return None
        known = bounds[self.topic][self.partition]
        offsets = max(0, known.end - max(known.start, offset))
        count = (known.committed_counts or {}).get(offset, offsets)
        return min(count, known.records)


class GroupReport(Struct, frozen=True, kw_only=True):
    """One group. ``partitions`` are those that are assigned or have an offset."""

    name: str
    state: State
    generation: int
    assignor: str | None
    topics: Sequence[str]
    members: Sequence[MemberReport]
    partitions: Sequence[PartitionReport]
    subscribed_topics: Collection[str] = ()
    """The topics of its current members."""
    rebalanced_ns: int = 0
    """When its membership last changed, or 0 if that is unknown."""
    last_jump: OffsetJump | None = None

    @property
    def has_kafka_members(self) -> bool:
        """Whether consumers are running. The members that the legacy API lists need not be."""
        return any(one.host is not None for one in self.members)

    def is_reachable(self, bounds: Bounds) -> bool:
        """Return True if the leaders of all the group's topics have responded."""
        topics = {one.topic for one in self.partitions}.union(self.subscribed_topics)
        return topics <= bounds.keys()

    def lag(self, bounds: Bounds) -> int | None:
        """Sum the partitions' lag. None if a part of it is unknown, or none has a position."""
        if any(one.is_start_unknown for one in self.partitions):
            return None
        counted = [one for one in self.partitions if one.position is not None]
        if not counted or any(one.topic not in bounds for one in counted):
            return None
        return sum(one.lag(bounds) or 0 for one in counted)


def report_group(groups: Groups, name: str) -> GroupReport:
    """Describe a group that this node coordinates, without its assignments."""
    membership, legacy = groups.memberships.current(name), groups.definitions.names.get(name)
    generation = membership.generation
    members = [
        MemberReport(one.member_id, (), one.instance_id, one.client_id, one.client_host)
        for one in membership.members
    ]
    if legacy is not None and not members:
        generation = legacy.generation
        members = [MemberReport(member_id, ()) for member_id in legacy.members]
    offsets = groups.offsets.of_group(name)
    is_settled = membership.state in ("Empty", "Stable")
    return GroupReport(
        name=name,
        state=("stable" if members else "empty") if is_settled else "rebalancing",
        generation=generation,
        assignor=membership.protocol or None,
        topics=sorted(membership.topics.union(offsets, groups.definitions.topics_of(name))),
        members=members,
        subscribed_topics=groups.listed_topics(name) if members else (),
        rebalanced_ns=groups.memberships.stored(name).saved_at_ns,
        last_jump=groups.offsets.last_jump(name),
        partitions=[
            PartitionReport(topic, number, None, committed)
            for topic, by_partition in offsets.items()
            for number, committed in by_partition.items()
            if committed.offset >= 0
        ],
    )


async def report_with_assignments(engine: Engine, groups: Groups, name: str) -> GroupReport:
    """Like ``report_group``, with each member's partitions and each partition's member."""
    report = report_group(groups, name)
    membership, legacy = groups.memberships.current(name), groups.definitions.names.get(name)
    counts = {
        one: len(_partition_bounds(engine.topics.get(one))) async for one in paced(report.topics)
    }
    assigned: dict[str, list[tuple[str, int]]] = {}
    if legacy is not None and not membership.members:
        assigned = legacy.partitions_by_member(lambda topic: counts[topic] or 1)
    elif membership.group_type == "consumer":
        for one in membership.members:
            assigned[one.member_id] = sorted((at.topic, at.number) for at in one.assigned)
    elif membership.protocol_type == CONSUMER:
        async for one in paced(membership.members):
            subscribed = {topic: counts[topic] for topic in one.topics}
            assigned[one.member_id] = assigned_partitions(one.assignment, subscribed)
    owners = {place: member_id for member_id, places in assigned.items() for place in places}
    offsets = {(one.topic, one.partition): one.committed for one in report.partitions}
    return replace(
        report,
        members=[
            replace(one, partitions=assigned.get(one.member_id, ())) for one in report.members
        ],
        partitions=[
            PartitionReport(*place, owners.get(place), offsets.get(place))
            for place in sorted(owners.keys() | offsets.keys())
        ],
    )


async def fetch_bounds(
    engine: Engine, partitions: Partitions | None, reports: Sequence[GroupReport]
) -> Bounds:
    """Ask the partition leaders for the offsets of the groups' topics."""
    positions: dict[str, set[tuple[int, int]]] = {}
    for one in (one for report in reports for one in report.partitions):
        of_topic = positions.setdefault(one.topic, set())
        if one.position is not None:
            of_topic.add((one.partition, one.position))
    for report in reports:
        for name in report.subscribed_topics:
            positions.setdefault(name, set())
    names = iter(positions)
    bounds: dict[str, Sequence[PartitionBounds]] = {}

    async def look_up() -> None:
        for name in names:
            with suppress(SprawlError):
                topic = await current_topic(engine, partitions, name)
                found = _partition_bounds(topic)
                if topic is not None and partitions is not None:
                    await _count_committed(partitions, topic, found, positions[name])
                bounds[name] = found
            await asyncio.sleep(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(_LOOKUPS_TIMEOUT_S):
            await asyncio.gather(*(look_up() for _ in range(_LOOKUPS_AT_ONCE)))
    return bounds


def _partition_bounds(topic: TopicInfo | None) -> list[PartitionBounds]:
    if topic is None:
        return []
    retention = Retention.of(topic["config"])
    keys = partition_keys(topic["topic_id"], len(topic["partitions"]))
    return [
        PartitionBounds(
            TopicPartition(*key, one["slot"]),
            one["low_offset"],
            one["high_offset"],
            one["records"],
            one["newest_ns"],
            retention,
            None if _is_dense(one) else {},
        )
        for key, one in zip(keys, topic["partitions"], strict=True)
    ]


def _is_dense(partition: PartitionInfo) -> bool:
    offsets = partition["high_offset"] - partition["low_offset"]
    return offsets == partition["records"] and "last_stable_offset" not in partition


async def _count_committed(
    partitions: Partitions,
    topic: TopicInfo,
    bounds: Sequence[PartitionBounds],
    positions: Iterable[tuple[int, int]],
) -> None:
    """Fill in ``committed_counts`` for each (partition, offset). Raises Unavailable."""
    keys = partition_keys(topic["topic_id"], len(bounds))
    counts_by_key = {
        key: one.committed_counts
        for key, one in zip(keys, bounds, strict=True)
        if one.committed_counts is not None
    }
    starts = [
        (keys[number], offset)
        for number, offset in positions
        if number < len(keys) and keys[number] in counts_by_key
    ]
    found = await partitions.count_committed(starts) if starts else {}
    if len(found) < len(starts):
        raise Unavailable(f"a leader of topic {topic['name']} did not respond", retry_after_s=1)
    for (key, offset), count in found.items():
        counts_by_key[key][offset] = count
