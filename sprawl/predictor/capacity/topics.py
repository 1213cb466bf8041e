"""Measure the busiest topics from their local partitions, at no cost to the publish path."""

import asyncio
from collections import deque
from collections.abc import Mapping
from heapq import nlargest
from typing import Any, Final, NamedTuple

from sprawl._native import Engine
from sprawl.limits import BALANCE_MESSAGE_BYTES, CAPACITY_TOPICS_MAX, CAPACITY_WINDOW_S
from sprawl.predictor.capacity.report import TopicLoad
from sprawl.system.clock import SECOND_NS

_Json = Mapping[str, Any]

_PAGE_TOPICS: Final = 200
# From this share of a retention limit, the limit may already be removing messages.
_LIMIT_REACHED_SHARE: Final = 0.9


class _Totals(NamedTuple):
    """Counters since a topic was first sampled. ``net_bytes`` is less what was removed."""

    at_s: float
    messages: float = 0
    published: float = 0
    appended_bytes: float = 0
    net_bytes: float = 0


class TrackedTopic:
    """One topic's rates over the measurement window."""

    def __init__(self, name: str) -> None:
        self.load = TopicLoad(name=name)
        self.rates = _Totals(0)
        """The totals per second."""
        self._identity: object = None
        self._totals: Final[deque[_Totals]] = deque()
        # The end offset and the size of each partition.
        self._previous: list[tuple[int, int]] = []

    def sample(self, topic: _Json, engine: Engine, now_ns: int) -> None:
        """Update the rates from the topic's current state."""
        partitions, now_s = topic["partitions"], now_ns / SECOND_NS
        current = [(one["high_offset"], _local_bytes(one)) for one in partitions]
        previous, self._previous = self._previous, current
        if self._identity != topic["topic_id"] or now_s <= self._totals[-1].at_s:
            self._identity = topic["topic_id"]
            self._totals.clear()
            self._totals.append(_Totals(now_s))
            return
        last_s, messages, published, appended, net = self._totals[-1]
        busiest = 0
        for one, (end, size), (last_end, last_size) in zip(
            partitions, current, previous, strict=False
        ):
            is_copied = not last_end and (one["oldest_ns"] or now_ns) < (last_s - 1) * SECOND_NS
            # A replica that was added or dropped is not load.
            if is_copied or (count := end - last_end) < 0:
                continue
            messages += count
            net += size - last_size
            mean_bytes = one["bytes"] / one["records"] if one["records"] else 0
            appended += count * mean_bytes
            if count and engine.leads_slot(one["slot"]):
                published, busiest = published + count, max(busiest, count)
        busiest_share = busiest / max(messages - self._totals[-1].messages, 1)
        self._totals.append(_Totals(now_s, messages, published, appended, net))
        while now_s - self._totals[1].at_s >= CAPACITY_WINDOW_S:
            self._totals.popleft()
        first, last = self._totals[0], self._totals[-1]
        self.rates = _Totals(
            *((b - a) / (now_s - first.at_s) for a, b in zip(first, last, strict=True))
        )
        self.load = self._describe(topic, busiest_share, now_ns)

    def _describe(self, topic: _Json, busiest_share: float, now_ns: int) -> TopicLoad:
        config, partitions, rates = topic["config"], topic["partitions"], self.rates
        is_compacted = config.get("cleanup_policy") == "compact"
        retention = {} if is_compacted else config["retention"]
        age_s = min(filter(None, (retention.get("age_s"), config["ttl_s"])), default=None)
        oldest_s = (
            max(now_ns - min(one["oldest_ns"] or now_ns for one in partitions), 0) / SECOND_NS
        )
        stored = sum(size for _, size in self._previous)
        active = [one for one in partitions if _is_active(one, now_ns)]
        limits = [(one["bytes"], size) for one in active if (size := _size_limit(one, retention))]
        is_at_limit = (age_s and oldest_s >= _LIMIT_REACHED_SHARE * age_s) or any(
            size >= _LIMIT_REACHED_SHARE * limit for size, limit in limits
        )
        # Net growth accounts for compaction, acknowledged retention and the messages' own TTLs.
        inflow = rates.appended_bytes if is_at_limit else max(rates.net_bytes, 0)
        work = rates.messages + rates.appended_bytes / BALANCE_MESSAGE_BYTES
        return TopicLoad(
            name=topic["name"],
            partitions=len(partitions),
            active_partitions=max(len(active), 1),
            published_per_s=rates.published,
            work=work,
            partition_work=work * busiest_share,
            stored_bytes=stored,
            inflow_bytes_per_s=inflow,
            oldest_s=oldest_s,
            age_s_max=age_s,
            bytes_max=stored + sum(max(limit - size, 0) for size, limit in limits)
            if limits
            else None,
            discards_old=config["discard"] == "old",
            is_compacted=is_compacted,
        )


class TopicTracker:
    """Tracks a bounded number of topics, and scans one page of the others in each sample."""

    def __init__(self, engine: Engine) -> None:
        self.topics: dict[str, TrackedTopic] = {}
        self._engine: Final = engine
        self._after: tuple[int, int] | None = None

    async def sample(self, now_ns: int) -> None:
        """Choose the busiest topics and update their rates."""
        page, self._after = self._engine.topics.page("", self._after, _PAGE_TOPICS)
        rates = {
            one["name"]: one["bytes"] / max((now_ns - (one["oldest_ns"] or 0)) / SECOND_NS, 1)
            for one in page
            if _is_active(one, now_ns)
        }
        for name, tracked in self.topics.items():
            if tracked.rates.messages or not tracked.rates.at_s:
                # Only a topic that is twice as busy displaces one that has a history.
                rates[name] = 2 * max(tracked.rates.appended_bytes, rates.get(name, 0))
        sampled = {}
        for name in nlargest(CAPACITY_TOPICS_MAX, rates, key=rates.__getitem__):
            if (topic := self._engine.topics.get(name)) is not None:
                sampled[name] = self.topics.get(name) or TrackedTopic(name)
                sampled[name].sample(topic, self._engine, now_ns)
                await asyncio.sleep(0)
        self.topics = sampled


def _is_active(stored: _Json, now_ns: int) -> bool:
    return (stored["newest_ns"] or 0) > now_ns - CAPACITY_WINDOW_S * SECOND_NS


def _local_bytes(partition: _Json) -> int:
    return sum(tier["bytes"] for name, tier in partition["tiers"].items() if name != "cloud")


def _size_limit(partition: _Json, retention: _Json) -> float | None:
    by_count = (retention.get("count") or 0) * partition["bytes"] / max(partition["records"], 1)
    limit: float | None = min(filter(None, (retention.get("bytes"), by_count)), default=None)
    return limit
