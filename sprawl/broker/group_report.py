"""Report the members, offsets and lag of the consumer groups that this node coordinates."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Literal

from msgspec import Struct

from sprawl.broker.engine import Engine, TopicInfo
from sprawl.broker.topic_stats import current_topic
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.consumer_protocol import CONSUMER, assigned_partitions
from sprawl.delivery.groups import Committed, Groups
from sprawl.delivery.memberships import Membership
from sprawl.errors import SprawlError
from sprawl.security import rights
from sprawl.security.principal import Principal

_LOOKUPS_AT_ONCE: Final = 8
_LOOKUPS_TIMEOUT_S: Final = 3

State = Literal["empty", "rebalancing", "stable"]

Bounds = Mapping[str, Sequence[tuple[int, int]]]
"""The start and end offset of each partition, by topic. A topic that is unreachable is absent."""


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

    def end_offset(self, bounds: Bounds) -> int | None:
        """Return the partition's end offset, or None if it is unknown."""
        known = bounds.get(self.topic, ())
        return known[self.partition][1] if self.partition < len(known) else None

    def lag(self, bounds: Bounds) -> int | None:
        """Count the retained offsets from the committed one on. None if either end is unknown."""
        if self.committed is None or self.end_offset(bounds) is None:
            return None
        start, end = bounds[self.topic][self.partition]
        return max(0, end - max(start, self.committed.offset))


class GroupReport(Struct, frozen=True, kw_only=True):
    """One group. ``partitions`` are those that are assigned or have an offset."""

    name: str
    state: State
    generation: int
    assignor: str | None
    topics: Sequence[str]
    members: Sequence[MemberReport]
    partitions: Sequence[PartitionReport]

    def lag(self, bounds: Bounds) -> int | None:
        """Sum the partitions' lag. None if nothing is committed or a leader is unreachable."""
        committed = [one for one in self.partitions if one.committed is not None]
        if not committed or any(one.topic not in bounds for one in committed):
            return None
        return sum(one.lag(bounds) or 0 for one in committed)


def may_describe_group(principal: Principal | None, groups: Groups, name: str) -> bool:
    """Return True if the caller may see the group, which includes seeing all of its topics."""
    return rights.is_admin(principal) or rights.may_describe_subscription(
        principal, name, groups.all_topics(name)
    )


def report_group(engine: Engine, groups: Groups, name: str) -> GroupReport:
    """Describe a group that this node coordinates."""
    membership, legacy = groups.memberships.current(name), groups.definition(name)
    members, generation = _kafka_members(membership), membership.generation
    if legacy is not None and not members:
        generation = legacy.generation
        assigned = legacy.partitions_by_member(
            lambda topic: len(_bounds_of(engine.topic_get(topic))) or 1
        )
        members = [MemberReport(*item) for item in assigned.items()]
    owners = {place: one.member_id for one in members for place in one.partitions}
    by_topic = groups.offsets_of(name)
    offsets = {(topic, at): one for topic in by_topic for at, one in by_topic[topic].items()}
    is_settled = membership.state in ("Empty", "Stable")
    return GroupReport(
        name=name,
        state=("stable" if members else "empty") if is_settled else "rebalancing",
        generation=generation,
        assignor=membership.protocol or None,
        topics=sorted(membership.topics.union(by_topic, groups.topics_of(name))),
        members=members,
        partitions=[
            PartitionReport(*place, owners.get(place), offsets.get(place))
            for place in sorted(owners.keys() | offsets.keys())
        ],
    )


async def fetch_bounds(
    engine: Engine, partitions: Partitions | None, reports: Iterable[GroupReport]
) -> Bounds:
    """Ask the partition leaders for the offsets of the groups' topics."""
    topics = iter({one.topic for report in reports for one in report.partitions})
    bounds: dict[str, Sequence[tuple[int, int]]] = {}

    async def look_up() -> None:
        for topic in topics:
            with suppress(SprawlError):
                bounds[topic] = _bounds_of(await current_topic(engine, partitions, topic))
            await asyncio.sleep(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(_LOOKUPS_TIMEOUT_S):
            await asyncio.gather(*(look_up() for _ in range(_LOOKUPS_AT_ONCE)))
    return bounds


def _bounds_of(topic: TopicInfo | None) -> list[tuple[int, int]]:
    return [(one["low_offset"], one["high_offset"]) for one in topic["partitions"]] if topic else []


def _kafka_members(membership: Membership) -> list[MemberReport]:
    members = []
    for one in membership.members:
        places = assigned_partitions(one.assignment) if membership.protocol_type == CONSUMER else []
        # An assignment is unchecked client input; only the subscribed topics are validated.
        places = sorted({place for place in places if place[0] in one.topics})
        members.append(
            MemberReport(one.member_id, places, one.instance_id, one.client_id, one.client_host)
        )
    return members
