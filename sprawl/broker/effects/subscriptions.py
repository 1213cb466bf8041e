"""The effects of creating, editing, moving and deleting a subscription. They run on its owner."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from sprawl._native import slot_of
from sprawl.broker.effects.model import Count, Effect, Effects, Subject, subscription_subject
from sprawl.broker.effects.partitions import Outcomes, preview_moves
from sprawl.broker.effects.removals import Removals
from sprawl.broker.messages.lookup import existing_topic_name, topic_name
from sprawl.broker.operations.requests.previews import Bounds, Move, MoveOutcome
from sprawl.broker.pacing import paced
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.delivery.rpc.stats import PartitionSummary, SubscriptionStats
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.positions import Offsets, Positions
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import Expired, InvalidRequest, Unavailable
from sprawl.security.principal import Principal
from sprawl.util.units import format_seconds

_TOPICS_COUNTED_MAX: Final = 100
_INVALID_POSITION: Final = InvalidRequest, Expired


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
            await _add_start_effects(Removals(broker, principal, effects), subject, old, positions)
    if old is not None and old.push is not None and config.push is None:
        webhook = subscription_subject(name, old)
        effects.add(webhook.effect("stop", f"{webhook} stops sending messages to its URL"))
    if live is not None and _may_discard(live.config, config):
        async with effects.computing(subject.resource, str(subject), name):
            await _add_edit_effects(Removals(broker, principal, effects), live, config)
    return effects


async def preview_subscription_delete(
    broker: BrokerServices, principal: Principal | None, name: str
) -> Effects:
    """Return the effects of deleting a subscription."""
    effects, live = Effects(), broker.delivery.table.by_name.get(name)
    if live is None:
        if broker.delivery.table.invalid.find(name) is not None:
            effects.add_unknown("subscription", f"subscription {name}", name)
        return effects
    subject = subscription_subject(name, live.config)
    async with effects.computing(subject.resource, f"the backlog of {subject}", name):
        move = Move("subscription", name, "leave", subscription_id=live.number)
        partitions, unlisted = await _find_backlog(broker, live, subject, effects)
        outcomes = await _preview_in(broker, partitions, move)
        if count := Count.within(outcomes.moved.skipped + unlisted):
            text = f"{subject} never delivers its {count.of('unread message')}"
            effects.add(subject.effect("skip", text, count))
        await Removals(broker, principal, effects).add(outcomes)
    if live.config.push is not None:
        effects.add(subject.effect("stop", f"{subject} stops sending messages to its URL"))
    return effects


async def preview_subscription_seek(
    broker: BrokerServices, principal: Principal | None, name: str, start: str | Offsets
) -> Effects:
    """Return the effects of a seek. Raises NotFound, InvalidRequest or Expired, as the seek does."""
    effects, live = Effects(), broker.delivery.table.get(name)
    subject = subscription_subject(name, live.config)
    async with effects.computing(subject.resource, str(subject), name, _INVALID_POSITION):
        stats = await _complete_stats(broker, live)
        positions = await broker.delivery.positions.resolve_all(name, live.config, start)
        move = Move("subscription", name, "seek", subscription_id=live.number)
        moves = [
            (target, replace(move, offset=offset))
            for target, offset in (await _find_offsets(broker, positions)).items()
            # Only a seek to the end moves the redriven copies. A topic's deletion reported its backlog.
            if (topic := existing_topic_name(broker.engine, target.topic_id))
            and (start == "latest" or not is_redrive_topic(topic))
        ]
        outcomes = await preview_moves(broker, moves)
        effects.add(*_seek_effects(subject, stats, outcomes.moved))
        await Removals(broker, principal, effects).add(outcomes)
    return effects


def _seek_effects(
    subject: Subject, stats: SubscriptionStats, moved: MoveOutcome
) -> Iterator[Effect]:
    if count := Count.within(moved.skipped):
        text = f"the seek skips {count.of('unread message')} of {subject}"
        if not_due := min(stats.scheduled, count.value):
            bound = "" if count.is_exact and count.value == stats.backlog else "up to "
            text += (
                f" including {f'{bound}{not_due}' if stats.states.is_exact else 'some'} not due yet"
            )
        yield subject.effect("skip", text, count)
    if count := Count.within(moved.repeated):
        text = f"the seek delivers {count.of('earlier message')} to {subject} again"
        yield subject.effect("redeliver", text, count)
    if count := Count.within(moved.leases):
        text = f"the seek ends {count.of('lease')} of {subject} and their acks become stale"
        yield subject.effect("stop", text, count)
    if count := Count.within(moved.repeated_leases):
        text = f"the seek delivers {count.of('leased message')} to {subject} again as attempt 1"
        yield subject.effect("redeliver", text, count)
    if count := Count.within(moved.retries):
        text = f"the seek delivers {count.of('failed message')} to {subject} at once as attempt 1"
        yield subject.effect("redeliver", text, count)
    if count := Count.within(moved.promotions):
        text = f"the seek delays {count.of('promoted message')} of {subject} again"
        yield subject.effect("stop", text, count)


async def _find_offsets(broker: BrokerServices, positions: Positions) -> dict[TopicPartition, int]:
    """Return the offsets of positions, including those that are still a time. Raises Unavailable."""
    offsets, by_record_time = {}, {}
    by_append_time: defaultdict[int, list[TopicPartition]] = defaultdict(list)
    for slot, (partition, offset, since_ns) in positions:
        offsets[target := TopicPartition(*partition, slot)] = offset
        if since_ns < 0:
            by_record_time[target, -since_ns // 1_000_000] = target
        elif since_ns:
            by_append_time[since_ns].append(target)
    for query, offset in (await broker.storage.time_lookup.find_offsets(by_record_time)).items():
        offsets[by_record_time[query]] = offset
    for since_ns, targets in by_append_time.items():
        assert broker.partitions is not None, "only a node with a disk tier searches by time"
        found = await broker.partitions.offsets(
            ((one.topic_id, one.partition) for one in targets), since_ns
        )
        offsets |= {one: found[one.topic_id, one.partition].at_time for one in targets}
    return offsets


async def _add_start_effects(
    removals: Removals, subject: Subject, old: SubscriptionConfig | None, positions: Positions
) -> None:
    """Add the stored messages that lie before the start position, in each added topic."""
    broker, offsets = removals.broker, await _find_offsets(removals.broker, positions)
    added: dict[int, str] = {}
    async for number in paced(sorted({one.topic_id for one, offset in offsets.items() if offset})):
        topic = topic_name(broker.engine, number)
        if topic and not (is_redrive_topic(topic) or (old and _reads(old, topic))):
            if len(added) == _TOPICS_COUNTED_MAX:
                other = f"the other topics of {subject}"
                removals.effects.add_unknown(subject.resource, other, subject.name)
                break
            added[number] = topic
    moves = (
        (one, Move("subscription", subject.name or "", "start", offset))
        for one, offset in offsets.items()
        if offset and one.topic_id in added
    )
    skipped: defaultdict[str, Bounds] = defaultdict(Bounds)
    for number, outcome in (await preview_moves(broker, moves)).by_partition:
        skipped[added[number]] += outcome.moved.skipped
    for topic in sorted(skipped):
        if count := Count.within(skipped[topic]):
            where = removals.topic_subject(topic, is_named=False)
            text = (
                f"{subject} skips {count.of('stored message')} of {where}; "
                "start from earliest to receive them"
            )
            removals.effects.add(subject.effect("skip", text, count))


async def _add_edit_effects(
    removals: Removals, live: LiveSubscription, new: SubscriptionConfig
) -> None:
    """Add an effect for each changed setting that discards part of the backlog or releases it."""
    broker, old, subject = removals.broker, live.config, subscription_subject(live.name, new)
    partitions, unlisted = await _find_backlog(broker, live, subject, removals.effects)
    kept = [one for one in partitions if is_redrive_topic(one.topic) or _reads(new, one.topic)]
    move = Move("subscription", live.name, "leave", subscription_id=live.number)
    left = await _preview_in(broker, set(partitions) - set(kept), move)
    if _discards_unread(old, new):
        backlogs = [
            one.moved.skipped for _, one in (await _preview_in(broker, kept, move)).by_partition
        ]
        removals.effects.add(*_discard_effects(subject, old, new, [*backlogs, unlisted]))
    if set(old.topics) - set(new.topics) and (count := Count.within(left.moved.skipped + unlisted)):
        text = f"{subject} skips {count.of('unread message')} of the topics that it no longer reads"
        removals.effects.add(subject.effect("skip", text, count))
    await removals.add(left)
    if _discards_unread(old, new) or old.hold_retention > new.hold_retention:
        action = "discard" if _discards_unread(old, new) else "stay"
        move = replace(move, action=action, ends_hold=not new.hold_retention)
        await removals.add(await _preview_in(broker, kept, move))


def _discard_effects(
    subject: Subject, old: SubscriptionConfig, new: SubscriptionConfig, backlogs: list[Bounds]
) -> Iterator[Effect]:
    if not (count := Count.within(sum(backlogs, Bounds()))):
        return
    if _adds_filter(old, new):
        filtered = Count(count.value, is_exact=False)
        text = f"the new filter skips {filtered.of('unread message')} of {subject}"
        yield subject.effect("skip", text, filtered)
    if _expires_sooner(old, new):
        text = (
            f"idle_expiry_s deletes {subject} after {format_seconds(new.idle_expiry_s)} without "
            f"a consumer even though it has {count.of('unread message')}"
        )
        yield subject.effect("stop", text, count)
    excess = sum(max(one.most - _backlog_max(new), 0) for one in backlogs)
    if _drops_more(old, new) and (dropped := Count(excess, is_exact=False)):
        text = f"drop_oldest drops {dropped.of('unread message')} at the next pull"
        yield subject.effect("skip", text, dropped)


async def _preview_in(
    broker: BrokerServices, partitions: Iterable[PartitionSummary], move: Move
) -> Outcomes:
    targets = (
        TopicPartition(one.topic_id, one.partition, slot_of(one.topic, one.partition))
        for one in sorted(partitions, key=lambda one: (one.topic, one.partition))
    )
    return await preview_moves(broker, ((one, move) for one in targets))


async def _find_backlog(
    broker: BrokerServices, live: LiveSubscription, subject: Subject, effects: Effects
) -> tuple[list[PartitionSummary], Bounds]:
    """Return the partitions that may have unread messages, and the backlog of any that are not listed."""
    stats = await _complete_stats(broker, live)
    if unlisted := stats.backlog - sum(one.backlog for one in stats.partitions):
        effects.add_unknown(subject.resource, f"the other partitions of {subject}", live.name)
    listed = [one for one in stats.partitions if one.backlog or not stats.is_counted]
    return listed, Bounds(0, unlisted)


async def _complete_stats(broker: BrokerServices, live: LiveSubscription) -> SubscriptionStats:
    """Return the statistics of an owned subscription. Raises Unavailable."""
    stats = await broker.delivery.stats(live)
    if not stats.is_whole:
        raise Unavailable("a partition leader does not respond", retry_after_s=1)
    return stats


def _may_discard(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    removes_topics = bool(set(old.topics) - set(new.topics))
    return removes_topics or old.hold_retention > new.hold_retention or _discards_unread(old, new)


def _discards_unread(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    return _adds_filter(old, new) or _expires_sooner(old, new) or _drops_more(old, new)


def _adds_filter(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    return bool(set(new.headers) - set(old.headers))


def _expires_sooner(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    return bool(new.idle_expiry_s) and not 0 < old.idle_expiry_s <= new.idle_expiry_s


def _drops_more(old: SubscriptionConfig, new: SubscriptionConfig) -> bool:
    return bool(_backlog_max(new)) and not 0 < _backlog_max(old) <= _backlog_max(new)


def _reads(config: SubscriptionConfig, topic: str) -> bool:
    return reads_topic(config, subscribed_names(topic))


def _backlog_max(config: SubscriptionConfig) -> int:
    return config.max_in_flight if config.on_full == "drop_oldest" else 0
