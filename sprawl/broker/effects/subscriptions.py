"""The effects of creating, editing, moving and deleting a subscription. They run on its owner."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from sprawl.broker.effects.backlogs import (
    TopicBacklogs,
    complete_stats,
    require_listed_backlog,
    subscription_subject,
)
from sprawl.broker.effects.model import Count, Effect, Effects, Subject
from sprawl.broker.effects.retention import add_retention_effects
from sprawl.broker.pacing import paced
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import current_topic
from sprawl.delivery.rpc.stats import SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.delivery.subscriptions.positions import Offsets, Positions
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import Expired, InvalidRequest
from sprawl.security import rights
from sprawl.security.principal import Principal
from sprawl.units import format_seconds

_TOPICS_COUNTED_MAX: Final = 100
_INVALID_POSITION: Final = InvalidRequest, Expired


class _Targets(NamedTuple):
    """The next offset by (topic id, partition). A search by time gives an estimate."""

    offsets: Mapping[tuple[int, int], int]
    is_estimate: bool


async def preview_subscription_put(
    broker: BrokerServices,
    principal: Principal | None,
    name: str,
    config: SubscriptionConfig,
    *,
    replaces: bool,
    positions: Positions | None = None,
) -> Effects:
    """Return the effects of creating or reconfiguring a subscription.

    Added topics begin at ``positions``, if given, instead of ``config.start``.
    Raises InvalidRequest or Expired for an invalid start position, as the change does.
    """
    effects, live = Effects(), broker.delivery.table.by_name.get(name)
    old = None if live is None else live.config
    subject = subscription_subject(name, config)
    if old is not None and (old == config or not replaces):
        return effects
    adds_topics = broker.delivery.adds_topics_at_start(name, config, replaces=replaces)
    if adds_topics and (config.start != "earliest" or positions is not None):
        async with effects.computing(subject.resource, str(subject), name, _INVALID_POSITION):
            if positions is None:
                positions = await broker.delivery.positions.resolve_all(name, config, config.start)
            targets = await _find_targets(broker, positions)
            await _add_start_effects(broker, principal, name, old, config, targets, effects)
    if old is not None and old.push is not None and config.push is None:
        webhook = subscription_subject(name, old)
        effects.add(webhook.effect("stop", f"{webhook} stops sending messages to its URL"))
    if old is not None and _may_discard(old, config):
        async with effects.computing(subject.resource, str(subject), name):
            stats = await complete_stats(broker, name)
            effects.add(*_edit_effects(subject, old, config, stats))
            if old.hold_retention and not config.hold_retention:
                await _add_released_hold_effects(broker, principal, name, stats, effects)
    return effects


async def preview_subscription_delete(broker: BrokerServices, name: str) -> Effects:
    """Return the effects of deleting a subscription."""
    effects, live = Effects(), broker.delivery.table.by_name.get(name)
    if live is None:
        if broker.delivery.table.invalid.find(name) is not None:
            effects.add_unknown("subscription", f"subscription {name}", name)
        return effects
    subject = subscription_subject(name, live.config)
    async with effects.computing(subject.resource, f"the backlog of {subject}", name):
        stats = await complete_stats(broker, name)
        if count := Count(stats.backlog, _backlog_qualifier(live.config, stats)):
            text = f"{subject} never delivers its {count.of('unread message')}"
            effects.add(subject.effect("skip", text, count))
    if live.config.push is not None:
        effects.add(subject.effect("stop", f"{subject} stops sending messages to its URL"))
    return effects


async def preview_subscription_seek(
    broker: BrokerServices, name: str, start: str | Offsets
) -> Effects:
    """Return the effects of a seek. Raises NotFound, InvalidRequest or Expired, as the seek does."""
    effects, config = Effects(), broker.delivery.table.get(name).config
    subject = subscription_subject(name, config)
    async with effects.computing(subject.resource, str(subject), name, _INVALID_POSITION):
        # In this order, `latest` is not below the end in the statistics.
        stats = await complete_stats(broker, name)
        positions = await broker.delivery.positions.resolve_all(name, config, start)
        targets = await _find_targets(broker, positions)
        require_listed_backlog(stats)
        effects.add(*_seek_effects(subject, config, stats, targets, is_to_end=start == "latest"))
    return effects


def _seek_effects(
    subject: Subject,
    config: SubscriptionConfig,
    stats: SubscriptionStats,
    targets: _Targets,
    *,
    is_to_end: bool,
) -> Iterator[Effect]:
    skipped = repeated = 0
    qualifier = _backlog_qualifier(config, stats) or ("about" if targets.is_estimate else "")
    for one in stats.partitions:
        target = targets.offsets.get((one.topic_id, one.partition))
        if target is None or (is_redrive_topic(one.topic) and not is_to_end):
            continue
        passed = one.backlog if target >= one.end else min(max(target - one.floor, 0), one.backlog)
        if one.floor < target < one.end and one.backlog < one.end - one.floor:
            qualifier = "up to"
        skipped += passed
        repeated += max(one.end - target - (one.backlog - passed), 0)
    if count := Count(skipped, qualifier):
        text = f"the seek skips {count.of('unread message')} of {subject}"
        if not_due := min(stats.backlog - stats.due, skipped):
            bound = "" if stats.states.is_exact else "about "
            bound = "up to " if skipped < stats.backlog else bound
            text += f" including {bound}{not_due} not due yet"
        yield subject.effect("skip", text, count)
    if count := Count(repeated, "up to"):
        text = f"the seek delivers {count.of('earlier message')} to {subject} again"
        yield subject.effect("redeliver", text, count)
    if len(stats.partitions) < stats.partitions_count and not is_to_end:
        yield subject.effect("unknown", f"the seek may deliver more messages to {subject} again")


async def _find_targets(broker: BrokerServices, positions: Positions) -> _Targets:
    """Return the offsets of positions, including those that are still a time."""
    offsets = {partition: offset for _, (partition, offset, _) in positions}
    queries = {
        (TopicPartition(*partition, slot), abs(since_ns) // 1_000_000): partition
        for slot, (partition, _, since_ns) in positions
        if since_ns
    }
    for query, offset in (await broker.time_lookup.find_offsets(queries)).items():
        offsets[queries[query]] = offset
    return _Targets(offsets, is_estimate=bool(queries))


async def _add_start_effects(
    broker: BrokerServices,
    principal: Principal | None,
    name: str,
    old: SubscriptionConfig | None,
    new: SubscriptionConfig,
    targets: _Targets,
    effects: Effects,
) -> None:
    """Add the stored messages that lie before the start position, in each added topic."""
    subject = subscription_subject(name, new)
    ids = sorted({topic_id for (topic_id, _), offset in targets.offsets.items() if offset})
    added: dict[str, int] = {}
    async for number in paced(ids):
        ((_, topic, _),) = broker.engine.topics_for_segment([number])
        if topic and not (is_redrive_topic(topic) or (old and _reads(old, topic))):
            added[topic] = number
        if len(added) > _TOPICS_COUNTED_MAX:
            break
    names = sorted(added)[:_TOPICS_COUNTED_MAX]
    lookups = (current_topic(broker.engine, broker.partitions, one) for one in names)
    for found in filter(None, await asyncio.gather(*lookups)):
        skipped, topic = 0, found["name"]
        for one in found["partitions"]:
            target = targets.offsets.get((added[topic], one["partition"]), 0)
            skipped += min(max(target - one["low_offset"], 0), one["records"])
        if count := Count(skipped, "about" if targets.is_estimate else ""):
            where = f"topic {topic}" if rights.may_describe(principal, topic) else "a topic"
            text = (
                f"{subject} skips {count.of('stored message')} of {where}; "
                "start from earliest to receive them"
            )
            effects.add(subject.effect("skip", text, count))
    if len(added) > _TOPICS_COUNTED_MAX:
        effects.add_unknown(subject.resource, f"the other topics of {subject}", name)


def _may_discard(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    return bool(
        (old.hold_retention and not new.hold_retention)
        or set(new.headers) - set(old.headers)
        or set(old.topics) - set(new.topics)
        or (new.idle_expiry_s and not 0 < old.idle_expiry_s <= new.idle_expiry_s)
        or (_backlog_max(new) and not 0 < _backlog_max(old) <= _backlog_max(new))
    )


def _edit_effects(
    subject: Subject, old: SubscriptionConfig, new: SubscriptionConfig, stats: SubscriptionStats
) -> Iterator[Effect]:
    """Yield an effect for each changed setting that discards part of the backlog."""
    if stats.backlog and set(new.headers) - set(old.headers):
        count = Count(stats.backlog, "up to")
        text = f"the new filter skips {count.of('unread message')} of {subject}"
        yield subject.effect("skip", text, count)
    if stats.backlog and new.idle_expiry_s and not 0 < old.idle_expiry_s <= new.idle_expiry_s:
        count = Count(stats.backlog, _backlog_qualifier(old, stats))
        text = (
            f"idle_expiry_s deletes {subject} after {format_seconds(new.idle_expiry_s)} without "
            f"a consumer even though it has {count.of('unread message')}"
        )
        yield subject.effect("stop", text, count)
    kept = _backlog_max(new)
    drops_more = kept and not 0 < _backlog_max(old) <= kept
    if drops_more or set(old.topics) - set(new.topics):
        require_listed_backlog(stats)
    excess = sum(max(one.backlog - kept, 0) for one in stats.partitions) if drops_more else 0
    if count := Count(excess, "up to"):
        text = f"drop_oldest drops {count.of('unread message')} at the next pull"
        yield subject.effect("skip", text, count)
    removed = sum(
        one.backlog
        for one in stats.partitions
        if one.backlog and not is_redrive_topic(one.topic) and not _reads(new, one.topic)
    )
    if count := Count(removed, _backlog_qualifier(old, stats)):
        text = f"{subject} skips {count.of('unread message')} of the topics that it no longer reads"
        yield subject.effect("skip", text, count)


async def _add_released_hold_effects(
    broker: BrokerServices,
    principal: Principal | None,
    name: str,
    stats: SubscriptionStats,
    effects: Effects,
) -> None:
    require_listed_backlog(stats)
    for topic_name in sorted({one.topic for one in stats.partitions if one.backlog}):
        topic = await current_topic(broker.engine, broker.partitions, topic_name)
        if topic is not None and any(limits := Retention.of(topic["config"])):
            backlogs = TopicBacklogs(broker, principal, topic, effects)
            await backlogs.load()
            await add_retention_effects(broker, backlogs, limits, effects, released_hold=name)


def _reads(config: SubscriptionConfig, topic: str) -> bool:
    return reads_topic(config, subscribed_names(topic))


def _backlog_qualifier(config: SubscriptionConfig, stats: SubscriptionStats) -> str:
    """A backlog includes the messages that the filter has not examined yet."""
    return "up to" if config.headers or not stats.is_counted else ""


def _backlog_max(config: SubscriptionConfig) -> int:
    return config.max_in_flight if config.on_full == "drop_oldest" else 0
