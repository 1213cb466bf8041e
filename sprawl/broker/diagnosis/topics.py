"""Diagnose the topics that grow although their subscriptions finish the messages.

Nothing runs in the background. A topic's totals show whether its interests are worth collecting.
"""

import asyncio
from collections.abc import Sequence
from itertools import batched
from typing import Final

from msgspec import Struct

from sprawl._native import Engine
from sprawl.broker.diagnosis.topic_rules import (
    TopicObservation,
    diagnose_topic,
    exceeds_limits,
    has_celery_dead_letter_limit,
)
from sprawl.broker.interests.model import Interest
from sprawl.broker.interests.service import Interests
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.subscribers import subscribers_by_id
from sprawl.common.engine_types import TopicSummary
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError
from sprawl.limits import MIB
from sprawl.security import rights
from sprawl.security.principal import Principal

# A topic is large from this size, or from this fraction of the node's disk limit if that is less.
_LARGE_BYTES: Final = 1_024 * MIB
_LARGE_DIVISOR: Final = 20
_CONCURRENT_TOPICS: Final = 16


class TopicDiagnoses(Struct, frozen=True):
    """Diagnoses topics for one caller."""

    engine: Engine
    view: NodeView
    delivery: Subscriptions
    interests: Interests
    principal: Principal | None

    async def check(self, topics: Sequence[TopicSummary]) -> tuple[dict[str, Diagnosis], bool]:
        """Return the warnings by topic, and whether every topic could be checked.

        ``topics`` must have their current totals.
        """
        warnings: dict[str, Diagnosis] = {}
        unchecked: list[str] = []

        async def check_one(topic: TopicSummary) -> None:
            try:
                seen = await self._observe(topic)
            except SprawlError:
                unchecked.append(topic["name"])
                return
            if seen is not None and not all(one.is_complete for one in seen.partitions):
                unchecked.append(topic["name"])
            elif seen is not None and (found := diagnose_topic(seen)) is not None:
                warnings[topic["name"]] = found

        for batch in batched(topics, _CONCURRENT_TOPICS, strict=False):
            await asyncio.gather(*map(check_one, batch))
        return dict(sorted(warnings.items())), not unchecked

    async def _observe(self, topic: TopicSummary) -> TopicObservation | None:
        """Return None if no rule can apply, or the caller may not see the topic's settings."""
        name, records, size_bytes = topic["name"], topic["records"], topic["bytes"]
        if not records or not rights.may_describe_configs(self.principal, [name]):
            return None
        if (info := self.engine.topics.get(name)) is None:
            return None
        config, disk_bytes = info["config"], self.view.settings.disk_max_size
        retention = Retention.of(config)
        is_large = size_bytes >= min(disk_bytes // _LARGE_DIVISOR or _LARGE_BYTES, _LARGE_BYTES)
        subscribers = subscribers_by_id(self.delivery, name).values()
        if not (
            (is_large and subscribers)
            or (
                retention.is_acknowledged
                and not any(
                    self.interests.releases(it, name) for it in subscribers if not it.config.headers
                )
            )
            or exceeds_limits(retention, records, size_bytes, topic["partitions"])
            or has_celery_dead_letter_limit(name, retention)
        ):
            return None
        topics_by_name = {one.name: one.config.topics for one in subscribers}

        def may_see(interest: Interest) -> bool:
            read = (
                topics_by_name.get(interest.name, (">",))
                if interest.kind == "subscription"
                else [name]
            )
            return rights.may_describe_subscription(self.principal, interest.name, read)

        return TopicObservation(
            name=name,
            retention=retention,
            records=records,
            size_bytes=size_bytes,
            is_large=is_large,
            expires=bool(config["ttl_s"]) or config["discard"] == "old",
            partitions=await self.interests.of_topic(name),
            may_see=may_see,
        )
