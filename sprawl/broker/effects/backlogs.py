"""Count the unread messages of a topic's consumers, from the claims on its partitions."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final

from msgspec import Struct

from sprawl._native import topic_id_parse
from sprawl.broker.claims.model import PartitionClaims
from sprawl.broker.effects.model import Count, Effects, Subject
from sprawl.broker.engine import TopicInfo
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.groups import ListGroups
from sprawl.broker.operations.requests.subscriptions import DescribeBacklog, TopicBacklog
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.groups.offsets import slot_of_group
from sprawl.delivery.rpc.states import LastDue
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.errors import SprawlError, Unavailable
from sprawl.security import rights
from sprawl.security.principal import Principal

_REQUESTS_AT_ONCE: Final = 16
# The claims on a partition include only this many groups of each coordinator.
_GROUPS_LISTED_MAX: Final = 100


class Unread(Struct, frozen=True):
    """Some unread messages of a subscription or a group. A group has no ``config``."""

    subject: Subject
    count: Count
    backlog: int
    config: SubscriptionConfig | None


def subscription_subject(name: str | None, config: SubscriptionConfig) -> Subject:
    """Return a subscription as the subject of an effect."""
    return Subject("subscription" if config.push is None else "webhook", name)


class TopicBacklogs:
    """The backlogs in one topic, as one caller may see them. Call ``load`` first.

    ``topic`` must have current offsets. Consumers whose position is unknown go into ``effects``.
    """

    def __init__(
        self,
        broker: BrokerServices,
        principal: Principal | None,
        topic: TopicInfo,
        effects: Effects,
    ) -> None:
        self.topic: Final = topic
        self.subscriptions: dict[str, SubscriptionConfig] = {}
        self.claims: Sequence[PartitionClaims] = ()
        self._broker: Final = broker
        self._principal: Final = principal
        self._effects: Final = effects
        self._topic_id: Final = topic_id_parse(topic["topic_id"]) or 0
        self._backlogs: Counter[tuple[str, str]] = Counter()
        self._described: dict[str, TopicBacklog] | None = None
        self._group_subjects: Final[dict[str, Subject]] = {}

    async def load(self) -> None:
        """Find the consumers and their positions. Raises Unavailable."""
        found = await subscribers_of(self._broker.delivery, self.topic["name"])
        self.subscriptions = {one.name: one.config for one in found}
        if not any(one["records"] for one in self.topic["partitions"]):
            return
        self.claims = await self._broker.claims.of_topic(self.topic["name"])
        self._backlogs = self._sum_counts(self.claims)
        if not all(one.has_all_groups for one in self.claims):
            self._effects.add_unknown("consumer_group", "consumer groups")
        for one in self.claims:
            if sum(claim.kind == "group" for claim in one.claims) >= _GROUPS_LISTED_MAX:
                self._effects.add_unknown("consumer_group", "further consumer groups")
            for claim in one.claims:
                if claim.offset is None and claim.name in self.subscriptions:
                    subject = self.subject_of(claim.name)
                    self._effects.add_unknown(subject.resource, str(subject), subject.name)

    def subject_of(self, subscription: str) -> Subject:
        """Return one of ``subscriptions``, without its name if the caller may not see it."""
        config = self.subscriptions[subscription]
        is_visible = rights.may_describe_subscription(self._principal, subscription, config.topics)
        return subscription_subject(subscription if is_visible else None, config)

    async def count(
        self, below: Mapping[int, int] | None = None, *, is_estimate: bool = False
    ) -> list[Unread]:
        """Return the consumers that have unread messages, or some below an offset by partition.

        Partitions that ``below`` omits do not count. Raises Unavailable.
        """
        counts, claims, partitions = self._backlogs, self.claims, self.topic["partitions"]
        if counts and below is not None:
            if all(below.get(one["partition"], 0) <= one["low_offset"] for one in partitions):
                return []
            limits = {one["partition"]: below.get(one["partition"], 0) for one in partitions}
            claims = await self._broker.claims.of_topic(self.topic["name"], limits)
            counts = self._sum_counts(claims)
        bounded = {claim.name for one in claims for claim in one.claims if claim.is_bound}
        # A claim counts offsets, including those of transaction markers and compacted messages.
        has_gaps = any(
            one["high_offset"] - one["low_offset"] != one["records"] for one in partitions
        )
        found = []
        for (kind, name), count in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
            config = self.subscriptions[name] if kind == "subscription" else None
            subject = await self._group_subject(name) if config is None else self.subject_of(name)
            may_need_fewer = config is not None and bool(config.headers or name in bounded)
            qualifier = "about" if is_estimate else "up to" if has_gaps or may_need_fewer else ""
            found.append(
                Unread(subject, Count(count, qualifier), self._backlogs[kind, name], config)
            )
        return found

    @property
    def has_consumers(self) -> bool:
        """Whether a subscription or a group is known to read the topic."""
        claims = (claim for one in self.claims for claim in one.claims)
        return bool(self.subscriptions) or any(claim.kind == "group" for claim in claims)

    def count_stored(self, below: Mapping[int, int]) -> int:
        """Return the number of stored messages below an offset by partition."""
        return sum(
            min(max(below.get(one["partition"], 0) - one["low_offset"], 0), one["records"])
            for one in self.topic["partitions"]
        )

    @property
    def may_describe_topic(self) -> bool:
        """Whether the caller may see how many messages the topic has."""
        return rights.may_describe(self._principal, self.topic["name"])

    async def describe_subscriptions(self) -> Mapping[str, TopicBacklog]:
        """Ask the subscriptions' owners for their backlogs and delays. Raises Unavailable."""
        if self._described is None:
            names, run = list(self.subscriptions), self._broker.operations.run
            found: list[TopicBacklog] = []
            for some in batched(names, _REQUESTS_AT_ONCE, strict=False):
                found += await asyncio.gather(
                    *(run(DescribeBacklog(one, self._topic_id)) for one in some)
                )
            self._described = dict(zip(names, found, strict=True))
        return self._described

    def _sum_counts(self, found: Sequence[PartitionClaims]) -> Counter[tuple[str, str]]:
        records = {one["partition"]: one["records"] for one in self.topic["partitions"]}
        counts: Counter[tuple[str, str]] = Counter()
        for one in found:
            for claim in one.claims:
                is_consumer = claim.kind == "group" or (
                    claim.kind == "subscription" and claim.name in self.subscriptions
                )
                if is_consumer and claim.offset is not None:
                    stored = records.get(one.partition[1], claim.count)
                    counts[claim.kind, claim.name] += min(claim.count, stored)
        return +counts

    async def _group_subject(self, name: str) -> Subject:
        """Ask the group's coordinator whether the caller may see it, which depends on all its topics."""
        if name not in self._group_subjects:
            is_visible = rights.is_admin(self._principal)
            if not is_visible:
                request = ListGroups(slot_of_group(name), name, "", 1)
                with suppress(SprawlError):
                    page = await self._broker.operations.run(request, Caller(self._principal, ""))
                    is_visible = any(one.name == name for one in page.groups)
            self._group_subjects[name] = Subject("consumer_group", name if is_visible else None)
        return self._group_subjects[name]


async def describe_backlog(broker: BrokerServices, request: DescribeBacklog) -> TopicBacklog:
    """Serve the operation on a subscription's owner. Raises NotFound or Unavailable."""
    broker.delivery.require_local_slot(request.subscription)
    stats = await complete_stats(broker, request.subscription)
    require_listed_backlog(stats)
    behind = [one for one in stats.partitions if one.topic_id == request.topic_id and one.backlog]
    last = stats.states.last_due.get(request.topic_id, LastDue())
    return TopicBacklog(
        messages=sum(one.backlog for one in behind),
        spans={one.partition: one.end - one.floor for one in behind},
        oldest_ns=min((one.oldest_ns for one in behind if one.oldest_ns), default=0),
        last_due_ns=last.due_ns,
        has_all_due_times=stats.states.is_exact and not last.is_lower_bound,
    )


async def complete_stats(broker: BrokerServices, name: str) -> SubscriptionStats:
    """Return the statistics of an owned subscription. Raises NotFound or Unavailable."""
    stats = await broker.delivery.stats(broker.delivery.table.get(name))
    if not stats.is_whole:
        raise Unavailable("a partition leader does not respond", retry_after_s=1)
    return stats


def require_listed_backlog(stats: SubscriptionStats) -> None:
    """Raise Unavailable if the backlog is in more partitions than the statistics list."""
    if sum(one.backlog for one in stats.partitions) < stats.backlog:
        raise Unavailable("the backlog is in too many partitions")
