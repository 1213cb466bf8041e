"""Find the records that the source still has, but a promoted topic would not.

Kafka expires whole segments and Sprawl single records, so the source can keep a record for longer.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import closing
from threading import Event

from sprawl.mirror.groups import Group
from sprawl.mirror.kafka_cluster import KafkaCluster, Offsets
from sprawl.mirror.reader import Reader
from sprawl.mirror.selection import Partition
from sprawl.mirror.topic_plan import TopicPlan


async def find_expired(
    source: KafkaCluster, plans: list[TopicPlan], offsets: Mapping[Partition, Offsets | str]
) -> dict[Partition, range]:
    """Return the source's offsets that the target has deleted, or will. Raise SprawlError."""
    ranges = {
        at: it.readable for at, it in offsets.items() if isinstance(it, Offsets) and it.readable
    }
    now_ms = time.time_ns() // 1_000_000
    cutoffs = {
        partition: now_ms - plan.age_limit_ms
        for plan in plans
        for partition in plan.topic.partitions
        if 0 <= plan.age_limit_ms < now_ms and partition in ranges
    }
    first = await source.search_timestamps(dict.fromkeys(cutoffs, 0))
    kept = await source.search_timestamps(cutoffs)
    starts = {one: kept.get(one, ranges[one].stop) for one in first if kept.get(one) != first[one]}
    for plan in plans:
        # Compaction also raises the target's start offset.
        if plan.existing and "compact" not in plan.existing.config["cleanup_policy"]:
            for stored in plan.existing.partitions:
                partition = Partition(plan.topic.name, stored.partition)
                starts[partition] = max(starts.get(partition, 0), stored.low_offset)
    return {
        one: range(found.start, starts[one])
        for one, found in ranges.items()
        if found.start < starts.get(one, 0)
    }


def describe_expired(plan: TopicPlan, expired: Mapping[Partition, range]) -> list[str]:
    """Return a warning if a topic has expired offsets, which an external checkpoint may need."""
    count = sum(len(expired.get(one, ())) for one in plan.topic.partitions)
    text = (
        f"{count} offsets exceed its retention, and are deleted within seven days of the promotion"
    )
    return [text] if count else []


async def find_lagging_groups(
    source: KafkaCluster, groups: list[Group], expired: Mapping[Partition, range]
) -> dict[str, str]:
    """Describe each group that has not read all expired records. Raise SprawlError."""
    positions = [
        (group.name, partition, commit.offset)
        for group in groups
        for partition, commit in sorted(group.offsets.items())
        if commit.offset in expired.get(partition, ())
    ]
    is_cancelled = Event()

    def check_positions() -> dict[str, str]:
        lagging = {}
        with closing(Reader(source, is_cancelled)) as reader:
            for name, partition, offset in positions:
                # The remaining offsets may be only transaction markers and aborted records.
                record = None if name in lagging else next(reader.read(partition, offset), None)
                if record and record[0] in expired[partition]:
                    unread = f"{record[0]} to {expired[partition][-1]} of {partition}"
                    lagging[name] = f"it has not read the expired offsets {unread}"
        return lagging

    try:
        return await asyncio.to_thread(check_positions) if positions else {}
    finally:
        is_cancelled.set()
