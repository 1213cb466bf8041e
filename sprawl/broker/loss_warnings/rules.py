"""Decide which unsettled messages new settings would remove. Does no I/O and reads no clock.

A warning has no comma, because ``Sprawl-Warning`` is a comma-separated list.
"""

from collections.abc import Iterator, Sequence

from sprawl.broker.engine import PartitionInfo
from sprawl.broker.operations.requests.subscriptions import TopicBacklog
from sprawl.broker.topics.retention import Retention
from sprawl.client.timestamps import format_timestamp
from sprawl.clock import SECOND_NS
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.limits import LOSS_WARNING_S


def retention_losses(
    limits: Retention,
    partitions: Sequence[PartitionInfo],
    backlog: TopicBacklog,
    subscription: str,
    now_ns: int,
) -> Iterator[str]:
    """Yield a warning for each limit that threatens the backlog of ``subscription``, a noun phrase."""
    if not backlog.messages:
        return
    whose = f"of {subscription} (backlog {backlog.messages})"
    if limits.age_s:
        limit = f"the retention age of {limits.age_s} s"
        start_ns = (backlog.oldest_ns or now_ns) + limits.age_s * SECOND_NS
        start = "now" if start_ns <= now_ns else f"at {format_timestamp(start_ns // 1_000_000)}"
        if backlog.last_due_ns >= start_ns:
            yield f"{limit} can delete delayed messages {whose} before they are due: it starts {start}"
        elif start_ns <= now_ns + LOSS_WARNING_S * SECOND_NS:
            yield f"{limit} starts to delete unacknowledged messages {whose} {start}"
        elif not backlog.has_all_due_times:
            yield f"{limit} starts to delete messages {whose} {start} even if they are not due"
    count, size_bytes = _largest_span(partitions, backlog)
    for name, used, allowed in (
        ("count", count, limits.count_max),
        ("size", size_bytes, limits.bytes_max),
    ):
        limit = f"the retention {name} of {allowed}{' bytes' if name == 'size' else ''}"
        if 0 < allowed < used:
            yield f"{limit} deletes unacknowledged messages {whose} now"
        elif allowed and backlog.last_due_ns:
            yield f"{limit} can delete delayed messages {whose} as newer ones arrive"
    if limits.compacts:
        yield f"compaction deletes unacknowledged messages {whose} if a later one has the same key"


def _largest_span(partitions: Sequence[PartitionInfo], backlog: TopicBacklog) -> tuple[int, int]:
    """Estimate the most messages and bytes of a partition from its first unsettled message on."""
    count_max = bytes_max = 0
    for one in partitions:
        if count := min(backlog.spans.get(one["partition"], 0), one["records"]):
            count_max = max(count_max, count)
            bytes_max = max(bytes_max, one["bytes"] * count // one["records"])
    return count_max, bytes_max


def edit_losses(
    old: SubscriptionConfig, new: SubscriptionConfig, stats: SubscriptionStats
) -> Iterator[str]:
    """Yield a warning for each change of a subscription that discards part of its backlog."""
    if stats.backlog and not set(new.headers) <= set(old.headers):
        yield f"the new filter skips the messages in the backlog of {stats.backlog} that do not match"
    kept = _backlog_max(new)
    is_stricter = kept and not 0 < _backlog_max(old) <= kept
    if is_stricter and (excess := sum(max(one.backlog - kept, 0) for one in stats.partitions)):
        yield f"drop_oldest drops up to {excess} unacknowledged messages at the next pull"
    if stats.states.delayed and new.idle_expiry_s and not old.idle_expiry_s:
        yield "idle_expiry_s deletes an idle subscription even while its delayed messages are pending"


def _backlog_max(config: SubscriptionConfig) -> int:
    return config.max_in_flight if config.on_full == "drop_oldest" else 0
