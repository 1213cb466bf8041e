"""The effects of editing, purging, deleting and promoting a topic."""

import logging
from collections.abc import Mapping, Sequence
from typing import Final

from sprawl.broker.effects.backlogs import TopicBacklogs
from sprawl.broker.effects.model import Count, Effect, Effects, Subject
from sprawl.broker.effects.retention import add_retention_effects
from sprawl.broker.effects.schedules import add_topic_schedule_effects
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import current_topic, refresh_summaries, refresh_topic
from sprawl.errors import Unavailable
from sprawl.limits import TOPICS_PAGE_MAX
from sprawl.security import rights
from sprawl.security.principal import Principal

_log: Final = logging.getLogger(__name__)


async def preview_topic_edit(
    broker: BrokerServices, principal: Principal | None, name: str, changes: Mapping[str, object]
) -> Effects:
    """Return the effects of changing some settings of a topic, which may not exist."""
    effects = Effects()
    if (topic := broker.engine.topic_get(name)) is None:
        return effects
    limits = Retention.of(topic["config"], changes).stricter_than(Retention.of(topic["config"]))
    if not any(limits):
        return effects
    async with effects.computing("topic", f"the consumers of topic {name}", name):
        topic = await refresh_topic(broker.engine, broker.partitions, topic)
        if any(one["records"] for one in topic["partitions"]):
            backlogs = TopicBacklogs(broker, principal, topic, effects)
            await backlogs.load()
            if limits.is_acknowledged:
                _add_acknowledged_retention_effects(backlogs, effects)
            await add_retention_effects(broker, backlogs, limits, effects)
    return effects


async def preview_topic_purge(
    broker: BrokerServices, principal: Principal | None, name: str, below: Sequence[int] | None
) -> Effects:
    """Return the effects of purging each partition up to its offset in ``below``, or entirely."""
    effects = Effects()
    await _add_removal_effects(broker, principal, name, below, "the purge", effects)
    return effects


def blocked_purge_effect(name: str) -> Effect:
    """Describe a purge that stops at the last stable offset."""
    text = (
        f"topic {name} keeps the messages from the start of an open transaction on: "
        "purge it again after the transaction has ended"
    )
    return Subject("topic", name).effect("stop", text)


async def preview_topic_delete(
    broker: BrokerServices, principal: Principal | None, name: str
) -> Effects:
    """Return the effects of deleting a topic."""
    effects = Effects()
    backlogs = await _add_removal_effects(broker, principal, name, None, "the deletion", effects)
    if backlogs is not None:
        for subscription in (
            one for one, it in backlogs.subscriptions.items() if name in it.topics
        ):
            subject = backlogs.subject_of(subscription)
            text = f"{subject} receives nothing from topic {name} until the topic exists again"
            effects.add(subject.effect("stop", text))
    await add_topic_schedule_effects(broker, principal, name, effects)
    return effects


async def preview_deleted_topic_purge(
    broker: BrokerServices, name: str, topic_id: str | None
) -> Effects:
    """Return the effects of purging the deleted topics called ``name``, or only ``topic_id``."""
    effects = Effects()
    async with effects.computing("topic", f"the deleted topic {name}", name):
        page, after = broker.engine.topics_page(name, None, TOPICS_PAGE_MAX, deleted=True)
        found = [one for one in page if one["name"] == name and topic_id in (None, one["topic_id"])]
        warnings: list[str] = []
        found = await refresh_summaries(broker.engine, broker.partitions, found, warnings)
        if warnings or after is not None:
            raise Unavailable("the deleted topics could not all be counted")
        for one in found:
            count = Count(one["records"])
            text = f"the deleted topic {name} with {count.of('message')} can no longer be restored"
            effects.add(Subject("topic", name).effect("delete", text, count))
    return effects


async def preview_topic_promote(broker: BrokerServices, name: str) -> Effects:
    """Return the effects of making a mirror writable."""
    if (topic := broker.engine.topic_get(name)) is None or not broker.engine.mirror_topic(name):
        return Effects()
    text = f"topic {name} stops accepting records from its source permanently"
    effects = Effects([Subject("topic", name).effect("stop", text)])
    config = topic["config"]
    if config.get("time_basis") == "record" and (age_s := Retention.of(config).age_s):
        when = "after a grace period of up to seven days"
        text = f"topic {name} deletes the records with timestamps older than {age_s:,} s {when}"
        effects.add(Subject("topic", name).effect("delete", text))
    return effects


def log_effects(topic: str, effects: Effects) -> None:
    """Log the effects of an applied change. A Kafka response cannot carry them."""
    if effects:
        _log.warning("topic %s was changed: %s", topic, "; ".join(effects.texts))


async def _add_removal_effects(
    broker: BrokerServices,
    principal: Principal | None,
    name: str,
    below: Sequence[int] | None,
    cause: str,
    effects: Effects,
) -> TopicBacklogs | None:
    """Add the stored and the unread messages that go. Return the backlogs, if they are known."""
    async with effects.computing("topic", f"the consumers of topic {name}", name):
        if (topic := await current_topic(broker.engine, broker.partitions, name)) is None:
            return None
        partitions = topic["partitions"]
        ends = [one["high_offset"] for one in partitions] if below is None else below
        pairs = zip(partitions, ends, strict=False)
        if total := sum(min(max(end - one["low_offset"], 0), one["records"]) for one, end in pairs):
            count = Count(total) if rights.may_describe(principal, name) else None
            messages = "messages" if count is None else count.of("message")
            text = f"{cause} removes {messages} of topic {name}"
            effects.add(Subject("topic", name).effect("delete", text, count))
        backlogs = TopicBacklogs(broker, principal, topic, effects)
        await backlogs.load()
        for one in await backlogs.count(None if below is None else dict(enumerate(below))):
            text = f"{cause} removes {one.count.of('unread message')} of {one.subject}"
            effects.add(one.subject.effect("delete", text, one.count))
        return backlogs
    return None


def _add_acknowledged_retention_effects(backlogs: TopicBacklogs, effects: Effects) -> None:
    if not backlogs.subscriptions:
        return
    if all(one.start != "earliest" or one.headers for one in backlogs.subscriptions.values()):
        text = (
            "acknowledged retention also deletes any message that every subscription has skipped "
            "because of its start position or its filter"
        )
        effects.add(Subject("topic", backlogs.topic["name"]).effect("delete", text))
