"""Check a change of a topic or a subscription against the backlogs, before it is applied.

A check never rejects a change, and is limited in time: lower retention may be the way out of a full disk.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import orjson

from sprawl._native import topic_id_parse
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, TopicInfo
from sprawl.broker.loss_warnings.rules import edit_losses, retention_losses
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.subscriptions import DescribeBacklog, TopicBacklog
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import partition_keys, refresh_topic
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.client.timestamps import milliseconds
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.rpc.states import LastDue
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import MIB
from sprawl.security import rights
from sprawl.security.principal import Principal

_TIMEOUT_S: Final = 3
_CONCURRENT_SUBSCRIPTIONS: Final = 16
_WARNINGS_MAX: Final = 8
_SAMPLE_MESSAGES: Final = 1_000
_INCOMPLETE: Final = (
    "not every backlog could be checked: the change may delete unacknowledged messages"
)

_log: Final = logging.getLogger(__name__)


class LossWarnings:
    """The checks of one node."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        router: OperationRouter,
        delivery: Subscriptions,
        partitions: Partitions | None,
        disk: DiskWaits,
    ) -> None:
        self._engine: Final = engine
        self._now_ns: Final = view.now_ns
        self._router: Final = router
        self._delivery: Final = delivery
        self._partitions: Final = partitions
        self._disk_waits: Final = disk

    async def check_topic(
        self, name: str, changes: Mapping[str, object], principal: Principal | None
    ) -> list[str]:
        """Return the warnings for new topic settings. They name only visible subscriptions."""
        if (topic := self._engine.topic_get(name)) is None:
            return []
        limits = Retention.of(topic["config"], changes).stricter_than(Retention.of(topic["config"]))
        if not any(limits):
            return []
        warnings: list[str] = []
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                topic = await refresh_topic(self._engine, self._partitions, topic)
                if any(one["records"] for one in topic["partitions"]):
                    await self._check_limits(topic, limits, principal, warnings)
        except (SprawlError, TimeoutError):
            warnings.append(_INCOMPLETE)
        return list(dict.fromkeys(warnings))[:_WARNINGS_MAX]

    async def check_subscription(self, name: str, new: SubscriptionConfig) -> list[str]:
        """Return the warnings for new settings of a subscription that this node owns."""
        if (live := self._delivery.table.by_name.get(name)) is None or (old := live.config) == new:
            return []
        releases_hold = old.hold_retention and not new.hold_retention
        if not (releases_hold or new.headers or new.idle_expiry_s or new.on_full == "drop_oldest"):
            return []
        with suppress(SprawlError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                stats = await self._delivery.stats(live)
                released = await self._check_released_hold(name, stats) if releases_hold else []
                return [*edit_losses(old, new, stats), *released]
        return [_INCOMPLETE]

    async def describe_backlog(self, request: DescribeBacklog) -> TopicBacklog:
        """Serve the operation on a subscription's owner. Raises NotFound or Unavailable."""
        self._delivery.require_local_slot(request.subscription)
        stats = await self._delivery.stats(self._delivery.table.get(request.subscription))
        if not stats.is_whole:
            raise Unavailable("a partition leader does not respond", retry_after_s=1)
        return _backlog_in(stats, request.topic_id)

    async def _check_limits(
        self, topic: TopicInfo, limits: Retention, principal: Principal | None, warnings: list[str]
    ) -> None:
        topic_id = topic_id_parse(topic["topic_id"])
        assert topic_id is not None

        async def check(one: SubscriptionInfo) -> list[str]:
            try:
                backlog = await self._router.run(DescribeBacklog(one.name, topic_id))
            except SprawlError:
                return [_INCOMPLETE]
            is_visible = rights.may_describe_subscription(principal, one.name, one.config.topics)
            label = f"subscription {one.name}" if is_visible else "a subscription"
            return [*retention_losses(limits, topic["partitions"], backlog, label, self._now_ns())]

        subscribers = await subscribers_of(self._delivery, topic["name"])
        if not subscribers:
            if limits.age_s and await self._sample_longest_delay_s(topic) >= limits.age_s:
                warnings.append(
                    f"the retention age of {limits.age_s} s deletes delayed messages before they are due"
                )
            return
        if limits.is_acknowledged and all(
            one.config.start != "earliest" or one.config.headers for one in subscribers
        ):
            warnings.append(
                "acknowledged retention also deletes any message that every subscription has skipped "
                "because of its start position or its filter"
            )
        exposed = [one for one in subscribers if not one.config.hold_retention]
        for first in range(0, len(exposed), _CONCURRENT_SUBSCRIPTIONS):
            if len(warnings) >= _WARNINGS_MAX:
                return
            some = exposed[first : first + _CONCURRENT_SUBSCRIPTIONS]
            for found in await asyncio.gather(*map(check, some)):
                warnings += found

    async def _check_released_hold(self, name: str, stats: SubscriptionStats) -> list[str]:
        warnings: list[str] = []
        behind = {one.topic: one.topic_id for one in stats.partitions if one.backlog}
        for topic_name, topic_id in behind.items():
            topic = self._engine.topic_get(topic_name)
            if topic is not None and any(limits := Retention.of(topic["config"])):
                topic = await refresh_topic(self._engine, self._partitions, topic)
                backlog, label = _backlog_in(stats, topic_id), f"subscription {name}"
                warnings += retention_losses(
                    limits, topic["partitions"], backlog, label, self._now_ns()
                )
        return warnings

    async def _sample_longest_delay_s(self, topic: TopicInfo) -> float:
        """Return the longest pending delay among a topic's first messages."""
        if self._partitions is not None and not self._engine.leads_topic(topic["name"]):
            # The reader ends at the offsets that the leaders have last reported.
            await self._partitions.offsets(
                partition_keys(topic["topic_id"], len(topic["partitions"]))
            )
        reader = self._engine.reader(topic["name"], b"", "json", None, self._now_ns())
        messages: list[dict[str, str]] = []
        bytes_left = MIB
        while bytes_left > 0 and (count_left := _SAMPLE_MESSAGES - len(messages)):
            if page := reader.pull(bytes_left, count_left, self._now_ns()):
                messages += orjson.loads(page)["messages"]
                bytes_left -= len(page)
            if not reader.more:
                break
            if not await self._disk_waits.fetch(reader):
                await asyncio.sleep(0)
        now_ms = self._now_ns() // 1_000_000
        delays_ms = (
            due_ms - milliseconds(one["timestamp"])
            for one in messages
            if "at" in one and (due_ms := milliseconds(one["at"])) > now_ms
        )
        return max(delays_ms, default=0) / 1000


def log_topic_warnings(topic: str, warnings: Sequence[str]) -> None:
    """Log the warnings of an applied change. A Kafka response cannot carry them."""
    if warnings:
        _log.warning("topic %s was changed: %s", topic, "; ".join(warnings))


def _backlog_in(stats: SubscriptionStats, topic_id: int) -> TopicBacklog:
    behind = [one for one in stats.partitions if one.topic_id == topic_id and one.backlog]
    last = stats.states.last_due.get(topic_id, LastDue())
    return TopicBacklog(
        messages=sum(one.backlog for one in behind),
        spans={one.partition: one.end - one.floor for one in behind},
        oldest_ns=min((one.oldest_ns for one in behind if one.oldest_ns), default=0),
        last_due_ns=last.due_ns,
        has_all_due_times=stats.states.is_exact and not last.is_lower_bound,
    )
