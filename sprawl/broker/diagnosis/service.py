"""Diagnose the subscriptions that this node owns, and list the warnings of all owners.

Nothing runs in the background. A diagnosis uses the statistics that describe a subscription.
"""

import asyncio
import time
from bisect import bisect_right
from contextlib import suppress
from itertools import islice
from typing import Final

from sprawl._native import Engine
from sprawl.broker.diagnosis.rules import (
    Observation,
    SkippedTopic,
    UnusedTopic,
    diagnose,
    long_lease_s,
)
from sprawl.broker.diagnosis.spelling import differs_by_substitution, similar_names
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.monitoring import Diagnosis, DiagnosisPage, ListDiagnoses
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import current_topic, totals
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import PartitionInfo
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import (
    DIAGNOSIS_PAGE_S,
    DIAGNOSIS_RECENT_S,
    SHARD_RPC_TIMEOUT_S,
    SUBSCRIPTIONS_PAGE_MAX,
    WORKER_MESSAGES_LISTED_MAX,
)
from sprawl.security import rights
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS

_CONCURRENT_SUBSCRIPTIONS: Final = 16
# Unused topics of one subscription, and existing names similar to each, that are examined.
_TOPICS_EXAMINED_MAX: Final = 4
_INVALID_CONFIG: Final = Diagnosis(
    "invalid_config",
    "warning",
    "The stored configuration is invalid, so the subscription delivers nothing.",
    "See the node's log, and delete the subscription to create it again.",
)
"""Report ``invalid_config`` if the stored configuration cannot be decoded."""


class Diagnoses:
    """The diagnosis operations of one node."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        router: OperationRouter,
        delivery: Subscriptions,
        push: PushManager,
        partitions: Partitions | None,
    ) -> None:
        self._engine: Final = engine
        self._view: Final = view
        self._router: Final = router
        self._delivery: Final = delivery
        self._push: Final = push
        self._partitions: Final = partitions

    async def diagnose(
        self, live: LiveSubscription, stats: SubscriptionStats, principal: Principal | None
    ) -> Diagnosis | None:
        """Diagnose an owned subscription. Returns None if it is healthy or a leader is too old."""
        if _may_have_more_long_leases(live, stats):
            stats = await self._delivery.stats(live, WORKER_MESSAGES_LISTED_MAX)
        if stats.health is None:
            return None
        workers = self._delivery.workers.by_consumer(live)
        overrides = self._delivery.table.key_overrides
        observation = Observation(
            name=live.name,
            config=live.config,
            stats=stats,
            health=stats.health,
            now_ns=live.now_ns(),
            requested_ns=live.touched_ns,
            worker_names={consumer: worker.name for consumer, worker in workers.items()},
            may_consume=rights.may_consume(principal, live.name, live.config.topics),
            may_see_retention=rights.may_describe_configs(principal, live.config.topics),
            is_paused=live.is_paused,
            is_throttled=live.is_throttled,
            has_idle_consumer=live.has_idle_consumer,
            webhook_failures=self._push.consecutive_failures(live.name),
            paused_keys=stats.withheld and overrides.count_paused(live.number),
            unused_topic=await self._find_unused_topic(live, stats, principal),
            skipped_topic=await self._find_skipped_topic(live, stats),
            transaction_topic=await self._find_open_transaction(stats),
            short_retention_topic=self._find_short_retention(live, stats),
        )
        return diagnose(observation)

    async def cluster_page(self, caller: Caller, after: str) -> DiagnosisPage:
        """Return the warnings for the names from ``after`` to where every owner has checked."""
        slots = {slot.leader: number for number, slot in enumerate(self._view.cluster.slots())}
        slots.pop(self._view.node_id, None)

        async def fetch(slot: int) -> DiagnosisPage:
            with suppress(SprawlError, TimeoutError):
                async with asyncio.timeout(DIAGNOSIS_PAGE_S + 2 * SHARD_RPC_TIMEOUT_S):
                    return await self._router.run(ListDiagnoses(slot, after), caller)
            return DiagnosisPage({}, None, is_complete=False)

        local = self.local_page(caller.principal, after)
        pages = await asyncio.gather(local, *map(fetch, slots.values()))
        last = min((page.last_name for page in pages if page.last_name), default=None)
        warnings = {name: found for page in pages for name, found in page.warnings.items()}
        return DiagnosisPage(
            {name: warnings[name] for name in sorted(warnings) if last is None or name <= last},
            last,
            is_complete=all(page.is_complete for page in pages),
        )

    async def local_page(self, principal: Principal | None, after: str) -> DiagnosisPage:
        """Check the owned subscriptions that follow the name ``after``, for a limited time."""
        table, deadline_s = self._delivery.table, time.monotonic() + DIAGNOSIS_PAGE_S
        warnings = {
            one.name: _INVALID_CONFIG
            for one in table.invalid.by_id.values()
            if one.name > after
            and rights.may_describe_subscription(principal, one.name, one.config.topics)
        }

        async def check(live: LiveSubscription) -> None:
            found = await self.diagnose(live, await self._delivery.stats(live), principal)
            if found is not None and found.severity == "warning" and not live.is_closed:
                warnings[live.name] = found

        while (first := bisect_right(table.names, after)) < len(table.names):
            names = table.names[first : first + _CONCURRENT_SUBSCRIPTIONS]
            visible = [
                live
                for live in map(table.get, names)
                if rights.may_describe_subscription(principal, live.name, live.config.topics)
            ]
            await asyncio.gather(asyncio.sleep(0), *map(check, visible))
            after = names[-1]
            is_full = len(warnings) >= SUBSCRIPTIONS_PAGE_MAX or time.monotonic() >= deadline_s
            # The page token must be a name that the caller may see.
            if is_full and visible:
                return DiagnosisPage(warnings, visible[-1].name)
        return DiagnosisPage(warnings, None)

    async def _find_unused_topic(
        self, live: LiveSubscription, stats: SubscriptionStats, principal: Principal | None
    ) -> UnusedTopic | None:
        if not stats.is_whole:
            return None
        used = {one.topic for one in stats.partitions if one.end}
        lists_all = len(stats.partitions) == stats.partitions_count
        named = (
            UnusedTopic(name, self._engine.topic_id_and_partitions(name) is not None)
            for name in live.config.topics
            if name not in used and "*" not in name and ">" not in name
        )
        unused = (one for one in named if lists_all or not one.exists)
        missing = None if stats.partitions_count else UnusedTopic(live.config.topics[0])
        for topic in islice(unused, _TOPICS_EXAMINED_MAX):
            if not topic.exists and self._is_restorable(topic.name):
                return topic._replace(is_restorable=True)
            if suggestion := await self._suggest_topic(live, topic, principal):
                return topic._replace(suggestion=suggestion)
            missing = missing or (None if topic.exists else topic)
        return missing

    def _is_restorable(self, name: str) -> bool:
        try:
            self._engine.topics.plan_undelete(name, None, rename=True)
        except SprawlError:
            return False
        return True

    async def _suggest_topic(
        self, live: LiveSubscription, topic: UnusedTopic, principal: Principal | None
    ) -> str | None:
        """Return a topic with a similar name that has had messages."""
        existing = filter(self._engine.topic_id_and_partitions, similar_names(topic.name))
        visible = (name for name in existing if rights.may_describe(principal, name))
        for name in islice(visible, _TOPICS_EXAMINED_MAX):
            may_be_sibling = topic.exists or differs_by_substitution(topic.name, name)
            if live.native.reads(name, 0) or (may_be_sibling and self._delivery.count(name)):
                continue
            if any(one["high_offset"] for one in await self._partitions_of(name)):
                return name
        return None

    async def _find_skipped_topic(
        self, live: LiveSubscription, stats: SubscriptionStats
    ) -> SkippedTopic | None:
        """Return a topic that retains messages from before a start at ``latest``."""
        start = live.positioned
        if start is None or not start.skipped_all or live.config.idle_expiry_s:
            return None
        is_recent = live.now_ns() - start.at_ns < DIAGNOSIS_RECENT_S * SECOND_NS
        has_received = stats.backlog or (stats.health and stats.health.outcomes.acked_ns)
        names = dict.fromkeys(one.topic for one in stats.partitions if one.floor)
        for name in islice(names, _TOPICS_EXAMINED_MAX):
            is_shared = self._delivery.count(name) > (name in live.config.topics)
            if not is_recent and (is_shared or has_received):
                continue
            stored = totals(await self._partitions_of(name))
            if (stored["oldest_ns"] or start.at_ns) < start.at_ns:
                has_later = has_received or (stored["newest_ns"] or 0) >= start.at_ns
                return SkippedTopic(
                    name, start.at_ns, None if has_later else stored["records"], is_shared
                )
        return None

    def _find_short_retention(self, live: LiveSubscription, stats: SubscriptionStats) -> str | None:
        """Return a topic whose retention age is certain to end before a delay or a retry does."""
        states = stats.states
        if live.config.hold_retention or not states.last_due:
            return None
        if not states.retrying:
            # The log keeps a message that was published with a delay.
            return None
        # If nothing else is unsettled, the oldest message waits at least until this time.
        is_all_delayed = stats.is_dated and states.delayed == stats.backlog
        first_due_ns = (states.next_due_ns or 0) if is_all_delayed else 0
        ages_ns: dict[str, int] = {}
        for one in stats.partitions:
            if (last := states.last_due.get(one.topic_id)) is None or one.oldest_ns is None:
                continue
            if one.topic not in ages_ns:
                topic = self._engine.topics.get(one.topic)
                age_s = Retention.of(topic["config"]).age_s if topic else 0
                ages_ns[one.topic] = 0 if self._is_held(live, one.topic) else age_s * SECOND_NS
            if (
                0
                < ages_ns[one.topic]
                < max(last.due_ns - live.now_ns(), first_due_ns - one.oldest_ns)
            ):
                return one.topic
        return None

    def _is_held(self, live: LiveSubscription, topic: str) -> bool:
        holds = self._delivery.scheduler.failure_holds
        return holds is not None and holds.holds_failures(live, topic)

    async def _find_open_transaction(self, stats: SubscriptionStats) -> str | None:
        """Return the topic of a partition that has no backlog only because a transaction is open."""
        stopped = next((one for one in stats.partitions if one.floor < one.end), None)
        if stats.backlog or stopped is None:
            return None
        partitions = await self._partitions_of(stopped.topic)
        is_open = any(
            one.get("last_stable_offset", one["high_offset"]) < one["high_offset"]
            for one in partitions
        )
        return stopped.topic if is_open else None

    async def _partitions_of(self, name: str) -> list[PartitionInfo]:
        with suppress(Unavailable):
            if topic := await current_topic(self._engine, self._partitions, name):
                return topic["partitions"]
        return []


def _may_have_more_long_leases(live: LiveSubscription, stats: SubscriptionStats) -> bool:
    """Return True if a consumer has a long lease, and others that the statistics do not describe."""
    if (health := stats.health) is None:
        return False
    cutoff_ns = live.now_ns() - long_lease_s(live.config, health) * SECOND_NS
    return any(
        (lease.leased_ns or health.loaded_ns) <= cutoff_ns
        for one in stats.states.consumers.values()
        if one.count > len(one.oldest)
        for lease in one.oldest
    )
