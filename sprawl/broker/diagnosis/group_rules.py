"""Decide why a consumer group makes no progress or loses messages. Does no I/O and reads no clock.

The first warning in ``_RULES`` is the diagnosis, or else the first ``info``.
"""

import shlex
from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct

from sprawl.broker.diagnosis.findings import finding, format_duration, format_messages
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.limits import DIAGNOSIS_STALL_S, GROUP_ABANDONED_S, LOSS_WARNING_S

_NO_COMMITS_ACTION: Final = (
    "Check whether the consumer fails on the first record, omits the commit, or skipped the "
    "messages with auto.offset.reset=latest."
)


class PartitionLag(Struct, frozen=True, kw_only=True, gc=False):
    """A partition in which a group's position is not the end offset.

    - ``lag_s``: the age of the first record from that offset on.
    - ``idle_s``: the time since the group last used the topic, or 0 while a member subscribes to it.
    - ``stalled_s``: how long an active group has stayed at this offset although records follow.
    - ``is_committed``: False if ``offset`` is only where the members are assumed to have started.
    - ``precedes_gap``: whether a restore or a crash has skipped later offsets.
    - ``removed``: the offsets from the committed one to the log start offset.
    - ``delays_removal``: whether the topic has acknowledged retention, which waits for the group.
    - ``is_unsubscribed``: whether the group runs, but neither subscribes to the topic nor commits in it.
    """

    topic: str
    partition: int
    offset: int
    lag: int
    lag_s: float
    idle_s: float = 0
    stalled_s: float = 0
    is_committed: bool = True
    precedes_gap: bool = False
    removed: int = 0
    is_past_end: bool = False
    retention_s: float = inf
    delays_removal: bool = False
    is_unsubscribed: bool = False

    @property
    def label(self) -> str:
        """The partition's name in a sentence."""
        return f"partition {self.partition} of topic {self.topic}"

    @property
    def is_abandoned(self) -> bool:
        """Whether the group has stopped using the offset for good, and it does no harm."""
        is_unused = self.is_unsubscribed or self.idle_s >= GROUP_ABANDONED_S
        return is_unused and not self.delays_removal


class GroupObservation(Struct, frozen=True):
    """The state of a group.

    - ``uncommitted_partitions``: those without a commit, whose records all precede the members.
    - ``unknown_partitions``: those without a commit, whose older records may or may not be lag.
    - ``uncommitted_s``: how long it has had partitions of either kind.
    - ``may_see_retention``: whether the caller may see times that reveal a topic's retention.
    - ``stall_threshold_s``: the time without progress that is abnormal for this group.
    - ``crossed_gap``: the topic, partition and previous offset of a recent commit beyond a gap.
    """

    name: str
    partitions: Sequence[PartitionLag]
    has_members: bool = True
    is_rebalancing: bool = False
    uncommitted_s: float = 0
    uncommitted_partitions: Sequence[tuple[str, int]] = ()
    unknown_partitions: Sequence[tuple[str, int]] = ()
    has_offsets: bool = True
    has_several_topics: bool = False
    may_see_retention: bool = True
    stall_threshold_s: float = DIAGNOSIS_STALL_S
    crossed_gap: tuple[str, int, int] | None = None

    @property
    def stalled(self) -> list[PartitionLag]:
        """The partitions that have not advanced for longer than is normal."""
        return [one for one in self.partitions if one.stalled_s >= self.stall_threshold_s]

    def command(self, verb: str) -> str:
        """Return a ``sprawlctl group`` command that is safe to paste into a shell."""
        separator = "-- " if self.name.startswith("-") else ""
        return f"sprawlctl group {verb} {separator}{shlex.quote(self.name)}"


def diagnose_group(seen: GroupObservation) -> Diagnosis | None:
    """Return the most important finding, or None for a healthy group."""
    findings = [found for rule in _RULES if (found := rule(seen)) is not None]
    return min(findings, key=lambda one: one.severity != "warning", default=None)


def _offset_out_of_range(seen: GroupObservation) -> Diagnosis | None:
    """Report ``offset_out_of_range`` if an offset is past the end of its partition."""
    past_end = (one for one in seen.partitions if one.is_past_end)
    if (first := min(past_end, key=lambda one: one.is_abandoned, default=None)) is None:
        return None
    return finding(
        "offset_out_of_range",
        f"The committed offset {first.offset} is past the end of {first.label}.",
        f"Stop the consumers, and choose a position with: {seen.command('reset')} TO",
        warns=not first.is_abandoned,
    )


def _no_consumer(seen: GroupObservation) -> Diagnosis | None:
    """Report ``no_consumer`` if messages have waited for a minute without a member or a commit."""
    # A consumer that assigns its own partitions is not a member, but it commits.
    if not (
        idle := [one for one in seen.partitions if one.lag and one.idle_s >= seen.stall_threshold_s]
    ):
        return None
    first = max(idle, key=lambda one: (not one.is_abandoned, one.lag_s))
    lag = sum(one.lag for one in idle if one.topic == first.topic)
    loss = _messages_lost(seen) or _loss_imminent(seen) or _offset_gap(seen)
    kept = " Acknowledged retention keeps them for this group." if first.delays_removal else ""
    action = f"Start a consumer. If the group is unused, delete it with: {seen.command('delete')}"
    if seen.has_members or seen.has_several_topics:
        command = seen.command(f"delete-offsets --topic={first.topic}")
        action = f"Start a consumer. If the group no longer reads this topic, run: {command}"
    return finding(
        "no_consumer",
        f"Topic {first.topic} has had no consumer for {format_duration(first.idle_s)}, "
        f"with {format_messages(lag)} waiting.{kept if seen.may_see_retention else ''}"
        f"{f' {loss.detail}' if loss else ''}",
        action,
        warns=first.lag_s >= seen.stall_threshold_s and not first.is_abandoned,
    )


def _rebalance_stuck(seen: GroupObservation) -> Diagnosis | None:
    """Report ``rebalance_stuck`` if a rebalance has held up a lagging group for a minute."""
    default_s = 0 if seen.has_offsets else seen.uncommitted_s
    stalled_s = max((one.stalled_s for one in seen.partitions), default=default_s)
    if not seen.is_rebalancing or stalled_s < seen.stall_threshold_s:
        return None
    return finding(
        "rebalance_stuck",
        f"The group is rebalancing, and a partition has not advanced for {format_duration(stalled_s)}.",
        "Look for a member that restarts or exceeds max.poll.interval.ms.",
        warns=True,
    )


def _consumer_stalled(seen: GroupObservation) -> Diagnosis | None:
    """Report ``consumer_stalled`` if a lagging offset has not changed for a minute."""
    if not (stalled := [one for one in seen.stalled if one.is_committed]):
        return None
    first = max(stalled, key=lambda one: one.stalled_s)
    total = f" In all, {len(stalled):,} partitions are stalled." if len(stalled) > 1 else ""
    action = (
        "Check whether the member that has this partition hangs, fails on a record or omits the "
        "commit."
        if seen.has_members
        else "The group has no members. Check the consumer that assigns this partition itself or, "
        "for a mirror topic, the consumer on the source."
    )
    return finding(
        "consumer_stalled",
        f"The committed offset in {first.label} has been {first.offset} for "
        f"{format_duration(first.stalled_s)}, with {format_messages(first.lag)} waiting.{total}",
        action,
        warns=True,
    )


def _no_commits(seen: GroupObservation) -> Diagnosis | None:
    """Report ``no_commits`` if a partition with lag, or an unknown lag, has no commit for a minute."""
    if not (stalled := [one for one in seen.stalled if not one.is_committed]):
        return None
    first = max(stalled, key=lambda one: one.stalled_s)
    total = f" In all, {len(stalled):,} partitions have no commit." if len(stalled) > 1 else ""
    return finding(
        "no_commits",
        f"The members have committed no offset in {first.label} for "
        f"{format_duration(first.stalled_s)}, with {format_messages(first.lag)} waiting.{total}",
        _NO_COMMITS_ACTION,
        warns=True,
    )


def _lag_unknown(seen: GroupObservation) -> Diagnosis | None:
    if seen.uncommitted_s < seen.stall_threshold_s or not seen.unknown_partitions:
        return None
    topic, number = seen.unknown_partitions[0]
    return finding(
        "no_commits",
        f"The group has no offset in partition {number} of topic {topic}, which has messages. Its "
        "lag is unknown, because it depends on the consumers' auto.offset.reset.",
        f"{_NO_COMMITS_ACTION} To set a position, stop the consumers and run: "
        f"{seen.command(f'reset --topic {topic} --partition {number}')} TO",
        warns=True,
    )


def _old_records_uncommitted(seen: GroupObservation) -> Diagnosis | None:
    if seen.uncommitted_s < seen.stall_threshold_s or not seen.uncommitted_partitions:
        return None
    topic, number = seen.uncommitted_partitions[0]
    return finding(
        "no_commits",
        f"The members have committed no offset in partition {number} of topic {topic} for "
        f"{format_duration(seen.uncommitted_s)}. Its messages are older than the members.",
        _NO_COMMITS_ACTION,
        # A librdkafka consumer that starts at the end commits nothing until a record arrives.
        warns=False,
    )


def _messages_lost(seen: GroupObservation) -> Diagnosis | None:
    """Report ``messages_lost`` if retention has passed an idle group's offset."""
    if not (behind := [one for one in seen.partitions if one.removed]):
        return None
    return finding(
        "messages_lost",
        f"Up to {format_messages(sum(one.removed for one in behind))} after the committed offsets "
        "can no longer be read.",
        f"Raise the retention of topic {behind[0].topic}. A consumer resumes at the position that "
        "auto.offset.reset selects.",
        # A running consumer may have read them and be about to commit.
        warns=any(one.idle_s >= seen.stall_threshold_s and not one.is_abandoned for one in behind),
    )


def _offset_gap(seen: GroupObservation) -> Diagnosis | None:
    """Report ``offset_gap`` if a restore or a crash has skipped offsets after a committed one."""
    gaps = ((one.topic, one.partition, one.offset) for one in seen.partitions if one.precedes_gap)
    if (gap := next(gaps, seen.crossed_gap)) is None:
        return None
    topic, partition, offset = gap
    return finding(
        "offset_gap",
        f"A restore or a crash has skipped offsets in partition {partition} of topic {topic}, after "
        f"the committed offset {offset}. Its last messages before that may have been lost.",
        "Consumers cross the gap without an error. Publish any missing messages again.",
        warns=False,
    )


def _loss_imminent(seen: GroupObservation) -> Diagnosis | None:
    """Report ``loss_imminent`` if an unread message past half its retention age expires within 30 min."""

    def left_s(one: PartitionLag) -> float:
        return one.retention_s - one.lag_s

    close = (one for one in seen.partitions if left_s(one) <= min(LOSS_WARNING_S, one.lag_s))
    if (first := min(close, key=lambda one: (one.is_abandoned, left_s(one)), default=None)) is None:
        return None
    when = f"in {format_duration(left_s(first))}" if seen.may_see_retention else "soon"
    return finding(
        "loss_imminent",
        f"The next message in {first.label} reaches its retention age {when}.",
        f"Add consumers, or raise it with: sprawlctl topic edit {first.topic} --retention-age AGE",
        warns=not first.is_abandoned,
    )


def _consumer_lagging(seen: GroupObservation) -> Diagnosis | None:
    """Report ``consumer_lagging`` if the group is a minute behind, but advancing."""
    first = max(seen.partitions, key=lambda one: one.lag_s, default=None)
    if first is None or first.lag_s < seen.stall_threshold_s:
        return None
    return finding(
        "consumer_lagging",
        f"The group is {format_duration(first.lag_s)} behind in {first.label}.",
        "If the lag keeps growing, add consumers or partitions.",
        warns=False,
    )


_RULES: Final = (
    _offset_out_of_range,
    _no_consumer,
    _rebalance_stuck,
    _consumer_stalled,
    _no_commits,
    _messages_lost,
    _loss_imminent,
    _lag_unknown,
    _consumer_lagging,
    _offset_gap,
    _old_records_uncommitted,
)
