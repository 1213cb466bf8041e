"""Project a node's disk usage from each topic's growth and retention limits.

Compaction, acknowledged retention and the messages' own TTLs count through the net growth. The
projection ignores daily cycles, retention holds and the files of other programs.
"""

from collections.abc import Sequence
from typing import Final

from sprawl.limits import CAPACITY_HORIZON_S
from sprawl.predictor.capacity.report import DiskUsage, TopicLoad

_BISECTIONS: Final = 8


def added_bytes(topic: TopicLoad, after_s: float, growth: float) -> float:
    """Return the change of a topic's disk usage after ``after_s`` at ``growth`` times its load."""
    kept, retained_s = topic.stored_bytes, after_s
    if topic.age_s_max is not None:
        retained_s = min(after_s, topic.age_s_max)
        # The stored messages are taken to be evenly spread over their ages.
        span_s = max(min(topic.oldest_s, topic.age_s_max), 1e-3)
        kept *= min((topic.age_s_max - retained_s) / span_s, 1)
    size = kept + growth * topic.inflow_bytes_per_s * retained_s
    if topic.bytes_max is not None:
        size = min(size, topic.bytes_max)
    return (size - topic.stored_bytes) * topic.overhead


def projected_bytes(
    disk: DiskUsage, topics: Sequence[TopicLoad], after_s: float, growth: float
) -> float:
    """Return the usage after ``after_s``, which may exceed the limit."""
    if disk.is_offloaded:
        return disk.used_bytes
    return max(disk.used_bytes + sum(added_bytes(one, after_s, growth) for one in topics), 0.0)


def time_to_full_s(disk: DiskUsage, topics: Sequence[TopicLoad], growth: float = 1) -> float | None:
    """Return the time until publishes are rejected, or None if that is not expected."""
    if topics and all(one.discards_old for one in topics):
        return None
    if disk.used_bytes >= disk.limit_bytes:
        return 0.0

    def is_full(after_s: float) -> bool:
        return projected_bytes(disk, topics, after_s, growth) >= disk.limit_bytes

    low_s, high_s = 0.0, 1.0
    while not is_full(high_s):
        if high_s >= CAPACITY_HORIZON_S:
            return None
        low_s, high_s = high_s, min(2 * high_s, CAPACITY_HORIZON_S)
    for _ in range(_BISECTIONS):
        middle_s = (low_s + high_s) / 2
        low_s, high_s = (low_s, middle_s) if is_full(middle_s) else (middle_s, high_s)
    return high_s
