"""Summarize storage usage by tier.

Each message is counted in the fastest tier that serves it, so the counts add up to the total.
"""

from collections.abc import Sequence, Sized
from itertools import islice
from typing import TYPE_CHECKING, Literal, TypedDict

from msgspec import Struct

from sprawl._native import Engine
from sprawl.broker.topics.lookup import all_topics
from sprawl.common.engine_types import TierUsage, TopicSummary
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.limits import TOPIC_NAMES_LISTED_MAX
from sprawl.metrics.registry import gauge

if TYPE_CHECKING:
    from sprawl.cloud.tier import CloudTier
    from sprawl.log.tier import DiskTier


class TierReport(Struct, frozen=True, kw_only=True):
    """The usage of one tier.

    ``message_count`` and ``used_bytes`` exclude data that a faster tier also has; ``stored_count``
    and ``stored_bytes`` cover everything physically stored. The times are None if the tier is
    empty.

    Only the first ``TOPIC_NAMES_LISTED_MAX`` topics are examined. If there are more, the times span
    the tier's part of the log, including expired messages.
    """

    message_count: int
    used_bytes: int
    stored_count: int
    stored_bytes: int
    capacity_bytes: int
    topics: tuple[str, ...]
    oldest_ns: int | None
    newest_ns: int | None


class StoreReport(Struct, frozen=True, kw_only=True):
    """The usage of all tiers (None if disabled), and a possibly truncated list of topic names."""

    memory: TierReport
    disk: TierReport | None
    cloud: TierReport | None
    names: tuple[str, ...]
    topic_count: int

    @property
    def tiers(self) -> tuple[TierReport, ...]:
        """The enabled tiers, fastest first."""
        tiers = (self.memory, self.disk, self.cloud)
        return tuple(tier for tier in tiers if tier is not None)

    @property
    def newest_ns(self) -> int | None:
        """Append time of the newest message in any tier."""
        times = [tier.newest_ns for tier in self.tiers]
        return max((t for t in times if t is not None), default=None)

    @property
    def is_truncated(self) -> bool:
        """Whether some topics are missing from ``names``."""
        return self.topic_count > len(self.names)


def store_report(engine: Engine, disk: DiskTier | None, cloud: CloudTier | None) -> StoreReport:
    """Return the current usage of each tier."""
    stats = engine.stats()
    topics = list(islice(all_topics(engine), TOPIC_NAMES_LISTED_MAX))
    public = [t for t in topics if not is_redrive_topic(t["name"])]
    topic_count = gauge(stats, "topics")
    is_whole = topic_count <= len(topics)
    in_ring = engine.storage.memory_times()
    count, moved = gauge(stats, "messages"), gauge(stats, "moved_messages")
    used_bytes = gauge(stats, "log_bytes")
    if disk is None and moved:
        # Without a disk tier, evicted messages are in an unsynced file and count as memory.
        moved = 0
        used_bytes = max(used_bytes, sum(t["tiers"]["memory"]["bytes"] for t in topics))
    cloud_only = gauge(stats, "cold_messages")
    in_memory = count - moved - cloud_only
    memory = TierReport(
        message_count=in_memory,
        # The log also contains topic metadata. Report 0 if there are no messages.
        used_bytes=used_bytes if in_memory else 0,
        stored_count=in_memory,
        stored_bytes=used_bytes,
        capacity_bytes=gauge(stats, "memory_bytes_max"),
        # Empty topics are listed under the memory tier.
        topics=tuple(t["name"] for t in public if _in_memory(t)),
        **_tier_time_range(
            [t["tiers"]["memory"] for t in topics], in_memory, in_ring, is_whole=is_whole
        ),
    )
    on_disk = in_cloud = None
    if disk is not None:
        disk_stats = disk.stats()
        gone_bytes = disk_stats.first_lsn + disk_stats.cleaned_bytes
        # The newest log window may overlap the memory tier.
        newest_ns = min(disk_stats.newest_ns, in_ring[0] if in_ring else disk_stats.newest_ns)
        on_disk = TierReport(
            message_count=moved,
            used_bytes=max(0, gauge(stats, "memory_tail") - gone_bytes),
            stored_count=count - cloud_only - gauge(stats, "unsynced_messages"),
            stored_bytes=disk_stats.used_bytes,
            capacity_bytes=disk_stats.bytes_max,
            topics=tuple(t["name"] for t in public if _has_messages(t, "disk")),
            **_tier_time_range(
                [t["tiers"]["disk"] for t in topics if "disk" in t["tiers"]],
                moved,
                (disk_stats.oldest_ns, newest_ns),
                is_whole=is_whole,
            ),
        )
    if cloud is not None:
        segments = cloud.stats()
        in_cloud = TierReport(
            message_count=cloud_only,
            used_bytes=segments.stored_bytes,
            stored_count=cloud_only,
            stored_bytes=segments.stored_bytes,
            capacity_bytes=0,
            topics=tuple(t["name"] for t in public if _has_messages(t, "cloud")),
            **_tier_time_range(
                [t["tiers"]["cloud"] for t in topics if "cloud" in t["tiers"]],
                cloud_only,
                (segments.oldest_ns, segments.newest_ns),
                is_whole=is_whole,
            ),
        )
    return StoreReport(
        memory=memory,
        disk=on_disk,
        cloud=in_cloud,
        names=tuple(t["name"] for t in public),
        topic_count=topic_count - (len(topics) - len(public)),
    )


class _TimeRange(TypedDict):
    oldest_ns: int | None
    newest_ns: int | None


def _in_memory(topic: TopicSummary) -> bool:
    is_colder = _has_messages(topic, "disk") or _has_messages(topic, "cloud")
    return topic["tiers"]["memory"]["records"] > 0 or not is_colder


def _has_messages(topic: TopicSummary, tier: Literal["disk", "cloud"]) -> bool:
    return tier in topic["tiers"] and topic["tiers"][tier]["records"] > 0


def _tier_time_range(
    usage: Sequence[TierUsage], count: int, written: tuple[int, int] | None, *, is_whole: bool
) -> _TimeRange:
    """Return the append times of a tier's oldest and newest message.

    Uses the per-topic ``usage`` if it covers every topic (``is_whole``), otherwise ``written``, the
    time range of the tier's part of the log. ``count`` is the tier's message count.
    """
    if not is_whole:
        oldest_ns, newest_ns = written if written and count else (None, None)
        return {"oldest_ns": oldest_ns, "newest_ns": newest_ns}
    oldest = [h["oldest_ns"] for h in usage if h["oldest_ns"] is not None]
    newest = [h["newest_ns"] for h in usage if h["newest_ns"] is not None]
    return {"oldest_ns": min(oldest, default=None), "newest_ns": max(newest, default=None)}


def describe_user_data(engine: Engine, subscriptions: Sized, groups: Groups) -> str:
    """Return a phrase such as ``3 messages in 1 topic and 2 subscriptions``, empty if no data."""
    stats = engine.stats()
    topics, messages = gauge(stats, "topics"), gauge(stats, "messages")
    parts = (
        [f"{_pluralize(messages, 'message')} in {_pluralize(topics, 'topic')}"] if topics else []
    )
    for noun, count in (("subscription", len(subscriptions)), ("group", len(groups.names()))):
        if count:
            parts.append(_pluralize(count, noun))
    return " and ".join(parts)


def _pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
