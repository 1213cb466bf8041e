"""Backlog and lag statistics of a subscription, summed over its partitions.

Collection yields to the event loop between batches, so the result is not an atomic snapshot.
"""

import asyncio
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from sprawl._native import PartitionStats, Subscription
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.outcomes import Outcomes
from sprawl.delivery.rpc.states import StateSummary
from sprawl.limits import (
    PARTITION_STATS_AT_ONCE,
    PARTITION_STATS_LISTED_MAX,
    SHARD_READ_WAIT_S,
    STATS_CONSUMERS_MAX,
)
from sprawl.predictor.loss import Loss


class StatsSource(Protocol):
    """The attributes of ``LiveSubscription`` that statistics are computed from."""

    native: Subscription
    loss: Loss | None
    loaded_ns: int
    outcomes: Outcomes

    def now_ns(self) -> int:
        """Return the node time."""

    async def count_removed_messages(self, first: int, end: int, until: float) -> None:
        """Count the removed messages of some partitions, until an event loop time."""

    def persist_losses(self) -> None:
        """Write the progress if ``lost`` has grown."""


class PartitionSummary(NamedTuple):
    """The serializable subset of one partition's ``PartitionStats``."""

    topic: str
    topic_id: int
    partition: int
    floor: int
    end: int
    backlog: int
    in_flight: int
    waiting: int
    held: int
    dead: int
    oldest_ns: int | None


_get_summary_fields: Final = attrgetter(*PartitionSummary._fields)
_SUMMED_FIELDS: Final = (
    "backlog",
    "backlog_bytes",
    "in_flight",
    "waiting",
    "delayed",
    "held",
    "dead",
    "dead_letters",
    "lost",
    "dropped",
    "filtered",
    "history_dropped",
    "blocked",
    "partitions_count",
)


@dataclass(slots=True, kw_only=True)
class SubscriptionStats:
    """A subscription's backlog and delivery counts, summed over its partitions.

    Times are in Unix nanoseconds, or None if not applicable. ``partitions`` lists all partitions
    or, if there are too many, some that have a backlog. ``is_whole`` is False if a partition leader
    did not respond, and ``health`` is None if one is too old to report it. ``not_due`` is a lower
    bound of the delayed and retrying messages, which can include unread ones that ``states`` omits.
    ``withheld`` counts the other messages that wait for key order, a key's limits or its pause.
    """

    partitions_count: int
    backlog: int = 0
    backlog_bytes: int = 0
    in_flight: int = 0
    waiting: int = 0
    delayed: int = 0
    held: int = 0
    dead: int = 0
    oldest_ns: int | None = None
    until_ns: int | None = None
    is_dated: bool = True
    is_counted: bool = True
    is_whole: bool = True
    dead_letters: int = 0
    lost: int = 0
    dropped: int = 0
    filtered: int = 0
    blocked: int = 0
    history_dropped: int = 0
    not_due: int = 0
    withheld: int = 0
    partitions: list[PartitionSummary] = field(default_factory=list)
    states: StateSummary = field(default_factory=StateSummary)
    health: DeliveryHealth | None = None

    @property
    def scheduled(self) -> int:
        """The number of messages that wait for a delay or a retry."""
        not_due = 0 if self.states.is_exact else self.not_due
        return min(self.backlog, max(not_due, self.states.delayed))

    @property
    def due(self) -> int:
        """The number of messages that are leased, or that a worker could lease now."""
        return max(0, self.backlog - self.scheduled - max(self.withheld, self.states.blocked))

    @property
    def estimated(self) -> list[str]:
        """The names of the response fields that are estimates."""
        if not self.is_whole:
            return [*_SUMMED_FIELDS, "due", "oldest_unacked", "backlog_s", "time_to_loss_s"]
        known = [] if self.is_counted else ["backlog"]
        if not self.backlog:
            return known
        times = ["oldest_unacked", "backlog_s", "time_to_loss_s"]
        return [*known, "backlog_bytes", *([] if self.is_dated else times)]

    def add(self, one: PartitionStats) -> None:
        """Add one partition's backlog and in-flight counts."""
        self.backlog += one.backlog
        self.backlog_bytes += one.bytes
        self.in_flight += one.in_flight
        self.waiting += one.waiting
        self.delayed += one.delayed
        self.held += one.held
        self.dead += one.dead
        self._merge_times(one)
        is_listed = one.backlog or self.partitions_count <= PARTITION_STATS_LISTED_MAX
        if is_listed and len(self.partitions) < PARTITION_STATS_LISTED_MAX:
            self.partitions.append(PartitionSummary(*_get_summary_fields(one)))

    def join(self, other: SubscriptionStats, leases_max: int = 1) -> None:
        """Merge in the same subscription's statistics from another partition leader."""
        for name in _SUMMED_FIELDS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.not_due += max(other.not_due, other.states.delayed)
        self.withheld += max(other.withheld, other.states.blocked)
        self._merge_times(other)
        self.states.join(other.states, leases_max)
        if self.health is None or other.health is None:
            self.health = None
        else:
            self.health.join(other.health)
        both = (*self.partitions, *other.partitions)
        is_few = self.partitions_count <= PARTITION_STATS_LISTED_MAX
        self.partitions = sorted(one for one in both if is_few or one.backlog)[
            :PARTITION_STATS_LISTED_MAX
        ]

    def _merge_times(self, one: PartitionStats | SubscriptionStats) -> None:
        self.oldest_ns = _earlier(self.oldest_ns, one.oldest_ns)
        self.until_ns = _earlier(self.until_ns, one.until_ns)
        self.is_dated &= one.is_dated
        self.is_counted &= one.is_counted


async def collect_stats(live: StatsSource, leases_max: int = 1) -> SubscriptionStats:
    """Collect statistics for the local partitions, yielding to the event loop between batches."""
    native = live.native
    health = DeliveryHealth(loaded_ns=live.loaded_ns, outcomes=live.outcomes, filter_rejections=0)
    stats = SubscriptionStats(partitions_count=native.partitions_count, health=health)
    until = asyncio.get_running_loop().time() + SHARD_READ_WAIT_S
    for first in range(0, stats.partitions_count, PARTITION_STATS_AT_ONCE):
        if first:
            await asyncio.sleep(0)
        await live.count_removed_messages(first, first + PARTITION_STATS_AT_ONCE, until)
        partitions = native.partition_stats(first, PARTITION_STATS_AT_ONCE)
        for one in partitions:
            stats.add(one)
        due = native.due_count(first, PARTITION_STATS_AT_ONCE, live.now_ns())
        stats.not_due += sum(one.backlog for one in partitions) - due
        indexes = first, first + PARTITION_STATS_AT_ONCE
        stats.withheld += native.withheld_count(*indexes, live.now_ns())[0]
        summary = native.summarize(indexes, STATS_CONSUMERS_MAX, leases_max, live.now_ns())
        stats.states.join(StateSummary.from_native(summary), leases_max)
        stats.delayed += summary.unread_delayed
        await health.measure(native, first, partitions, live.now_ns())
    live.persist_losses()
    if live.loss is not None and stats.backlog:
        stats.until_ns = _earlier(stats.until_ns, live.loss.at_ns)
        health.imminent_loss = live.loss if live.loss.is_near(live.now_ns()) else None
    stats.dead_letters, stats.lost = native.dead_count, native.lost
    stats.dropped, stats.filtered, stats.blocked = native.dropped, native.filtered, native.blocked
    stats.history_dropped = native.history_dropped
    return stats


def _earlier(one_ns: int | None, other_ns: int | None) -> int | None:
    return other_ns if one_ns is None else one_ns if other_ns is None else min(one_ns, other_ns)
