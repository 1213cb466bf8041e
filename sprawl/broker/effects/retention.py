"""Find the unread messages that retention limits remove."""

from collections.abc import Callable, Iterator, Mapping

from sprawl._native import topic_id_parse
from sprawl.broker.claims.model import Claim
from sprawl.broker.effects.backlogs import TopicBacklogs, Unread
from sprawl.broker.effects.model import Count, Effect, Effects, Subject
from sprawl.broker.engine import TopicInfo
from sprawl.broker.operations.requests.subscriptions import TopicBacklog
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.retention import Retention
from sprawl.broker.topics.stats import refresh_topic
from sprawl.broker.topics.subscribers import subscribers_by_id
from sprawl.client.timestamps import format_timestamp
from sprawl.clock import SECOND_NS
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.limits import LOSS_WARNING_S
from sprawl.units import format_bytes, format_seconds


async def add_retention_effects(
    broker: BrokerServices,
    backlogs: TopicBacklogs,
    limits: Retention,
    effects: Effects,
    released_hold: str | None = None,
) -> None:
    """Add what each limit removes. ``released_hold`` names a subscription whose hold ends."""
    partitions = backlogs.topic["partitions"]
    held = _first_offsets(
        backlogs,
        lambda it: it.kind == "subscription" and it.holds_retention and it.name != released_hold,
    )
    postponed = _first_offsets(backlogs, lambda it: it.kind in ("delay", "failure", "transaction"))

    async def add_removal(
        limit: str, below: Mapping[int, int], when: str = "now", *, is_estimate: bool = False
    ) -> bool:
        below = {number: min(offset, held.get(number, offset)) for number, offset in below.items()}
        if any(offset < below.get(number, 0) for number, offset in postponed.items()):
            when = "if they are still unread when the pending delays and transactions end"
        if not backlogs.has_consumers:
            # Such a topic, a dead-letter topic for example, has no record of what was read.
            if stored := Count(backlogs.count_stored(below), "about" if is_estimate else ""):
                effects.add(_stored_effect(backlogs, limit, stored, when))
            return bool(stored)
        found = await backlogs.count(below, is_estimate=is_estimate)
        for one in found:
            text = f"{limit} deletes {one.count.of('unread message')} {_whose(one)} {when}"
            effects.add(one.subject.effect("delete", text, one.count))
        return bool(found)

    if limits.age_s:
        cutoff_ns = broker.view.now_ns() - limits.age_s * SECOND_NS
        for ahead_s in (0, LOSS_WARNING_S):
            below, is_estimate = await _offsets_at(
                broker, backlogs.topic, cutoff_ns + ahead_s * SECOND_NS
            )
            when = f"within {format_seconds(ahead_s)}" if ahead_s else "now"
            if await add_removal(_describe_age(limits), below, when, is_estimate=is_estimate):
                break
    if limits.count_max:
        over = (one for one in partitions if one["records"] > limits.count_max)
        below = {one["partition"]: one["high_offset"] - limits.count_max for one in over}
        await add_removal(_describe_count(limits), below)
    if limits.bytes_max:
        below = {
            one["partition"]: one["high_offset"] - one["records"] * limits.bytes_max // one["bytes"]
            for one in partitions
            if one["bytes"] > limits.bytes_max
        }
        await add_removal(_describe_size(limits), below, is_estimate=True)
    ends = {one["partition"]: one["high_offset"] for one in partitions}
    for one in await backlogs.count(ends | held) if limits.compacts else ():
        text = f"compaction deletes unread messages {_whose(one)} if a later one has the same key"
        effects.add(one.subject.effect("delete", text))
    if limits.age_s or limits.count_max or limits.bytes_max:
        await _add_delay_effects(broker, backlogs, limits, effects, released_hold)


async def find_removing_limit(
    broker: BrokerServices, name: str, changes: Mapping[str, object]
) -> str:
    """Describe a limit in ``changes`` that would remove stored messages of a topic, or return "".

    Messages count whether or not they were read, and an age limit looks as far ahead as a preview.
    Acknowledged retention does not count, because it removes only what consumers have settled.
    """
    if (topic := broker.engine.topic_get(name)) is None:
        return ""
    config = topic["config"]
    wanted = Retention.of(config, changes)
    limits = wanted.stricter_than(Retention.of(config))._replace(is_acknowledged=False)
    old_basis = config.get("time_basis", "append")
    if (basis := changes.get("time_basis", old_basis)) != old_basis:
        limits = limits._replace(age_s=wanted.age_s)
    if not any(limits):
        return ""
    topic = await refresh_topic(broker.engine, broker.partitions, topic)
    partitions = [one for one in topic["partitions"] if one["records"]]
    if limits.compacts and partitions:
        return "compaction"
    if any(0 < limits.count_max < one["records"] for one in partitions):
        return _describe_count(limits)
    if any(0 < limits.bytes_max < one["bytes"] for one in partitions):
        return _describe_size(limits)
    if limits.age_s:
        cutoff_ns = broker.view.now_ns() + (LOSS_WARNING_S - limits.age_s) * SECOND_NS
        changed: TopicInfo = {**topic, "config": {**config, "time_basis": basis}}
        below, _ = await _offsets_at(broker, changed, cutoff_ns)
        if any(below.get(one["partition"], 0) > one["low_offset"] for one in partitions):
            return _describe_age(limits)
    return ""


def _stored_effect(backlogs: TopicBacklogs, limit: str, stored: Count, when: str) -> Effect:
    subject = Subject("topic", backlogs.topic["name"])
    count = stored if backlogs.may_describe_topic else None
    messages = "stored messages" if count is None else count.of("stored message")
    return subject.effect("delete", f"{limit} deletes {messages} of {subject} {when}", count)


def _first_offsets(backlogs: TopicBacklogs, selects: Callable[[Claim], bool]) -> dict[int, int]:
    """Return the first offset of the selected claims, in the partitions that have one."""
    found = {}
    for one in backlogs.claims:
        if offsets := [it.offset for it in one.claims if selects(it) and it.offset is not None]:
            found[one.partition[1]] = min(offsets)
    return found


async def _offsets_at(
    broker: BrokerServices, topic: TopicInfo, cutoff_ns: int
) -> tuple[dict[int, int], bool]:
    """Return the first offset from a time on by partition, and whether that is an estimate."""
    topic_id = topic_id_parse(topic["topic_id"]) or 0
    # A partition reports append times, whereas the search goes by record timestamps.
    uses_append_time = topic["config"].get("time_basis", "append") == "append"
    offsets, queries = {}, {}
    for one in topic["partitions"]:
        number, oldest_ns, newest_ns = one["partition"], one["oldest_ns"], one["newest_ns"]
        if oldest_ns is None or newest_ns is None or (uses_append_time and oldest_ns >= cutoff_ns):
            continue
        offsets[number] = one["high_offset"]
        if newest_ns >= cutoff_ns or not uses_append_time:
            target = TopicPartition(topic_id, number, one["slot"])
            queries[target, max(cutoff_ns // 1_000_000, 0)] = one
    for query, offset in (await broker.time_lookup.find_offsets(queries)).items():
        one = queries[query]
        if offset > one["low_offset"] or not uses_append_time:
            offsets[one["partition"]] = offset
    return offsets, bool(queries)


async def _add_delay_effects(
    broker: BrokerServices,
    backlogs: TopicBacklogs,
    limits: Retention,
    effects: Effects,
    released_hold: str | None,
) -> None:
    """Add the retries that a limit can remove later, because it does not wait for them."""
    topic, now_ns = backlogs.topic["name"], broker.view.now_ns()
    if any(claim.kind == "delay" for one in backlogs.claims for claim in one.claims):
        return
    held = {
        one.name
        for one in subscribers_by_id(broker.delivery, topic).values()
        if (one.config.hold_retention and one.name != released_hold)
        or broker.claims.holds_failures(one, topic)
    }
    for name, backlog in (await backlogs.describe_subscriptions()).items():
        if backlog.messages and name not in held:
            effects.add(*_delay_effects(limits, backlogs.subject_of(name), backlog, now_ns))


def _delay_effects(
    limits: Retention, subject: Subject, backlog: TopicBacklog, now_ns: int
) -> Iterator[Effect]:
    whose = f"of {subject} (backlog {backlog.messages})"
    if limits.age_s:
        limit, start_ns = (
            _describe_age(limits),
            (backlog.oldest_ns or now_ns) + limits.age_s * SECOND_NS,
        )
        start = "now" if start_ns <= now_ns else f"at {format_timestamp(start_ns // 1_000_000)}"
        if backlog.last_due_ns >= start_ns:
            text = f"{limit} can delete delayed messages {whose} before they are due: it starts {start}"
            yield subject.effect("delete", text)
        elif not backlog.has_all_due_times and start_ns > now_ns + LOSS_WARNING_S * SECOND_NS:
            text = f"{limit} starts to delete messages {whose} {start} even if they are not due"
            yield subject.effect("delete", text)
    for value, describe in (
        (limits.count_max, _describe_count),
        (limits.bytes_max, _describe_size),
    ):
        if value and backlog.last_due_ns:
            text = f"{describe(limits)} can delete delayed messages {whose} as newer ones arrive"
            yield subject.effect("delete", text)


def _describe_age(limits: Retention) -> str:
    return f"the retention age of {format_seconds(limits.age_s)}"


def _describe_count(limits: Retention) -> str:
    return f"the retention count of {Count(limits.count_max).of('message')}"


def _describe_size(limits: Retention) -> str:
    return f"the retention size of {format_bytes(limits.bytes_max)}"


def _whose(unread: Unread) -> str:
    return f"of {unread.subject} (backlog {unread.backlog})"
