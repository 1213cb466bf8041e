"""The effects of cancelling a message, purging dead letters and aborting a transaction."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from sprawl._native import slot_of, topic_id_parse
from sprawl.broker.dead_letters.redrive_ledger import TaskSpec
from sprawl.broker.effects.confirmation import Confirmation
from sprawl.broker.effects.model import Count, Effects, Subject
from sprawl.broker.effects.partitions import preview_changes
from sprawl.broker.effects.removals import Removals
from sprawl.broker.messages.lookup import parse_message_id, topic_name
from sprawl.broker.messages.read import read_partition
from sprawl.broker.operations.requests.previews import Move, PartitionChange
from sprawl.broker.operations.requests.subscriptions import CancelResult, ExplainDelivery
from sprawl.broker.operations.requests.transactions import TransactionDescription
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.retention import has_limits
from sprawl.broker.topics.stats import current_topic
from sprawl.client.dead_letter_filter import Selection
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.positions import PartitionOffsets
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import Unavailable
from sprawl.security.principal import Principal

_PAGES_READ_MAX: Final = 40
_CANCEL_RESULT_BY_STATE: Final[Mapping[str, CancelResult]] = {
    **dict.fromkeys(("waiting", "delayed", "blocked", "cancelled"), "cancelled"),
    "leased": "stopping",
    "unknown": "uncertain",
}
_CANCEL_EFFECT_TEXTS: Final[Mapping[CancelResult, str]] = {
    **dict.fromkeys(("cancelled", "uncertain"), "does not deliver the cancelled message"),
    "stopping": "does not retry the running job and asks its worker to stop it",
}


async def predict_cancel(
    broker: BrokerServices, message_id: str, names: Sequence[str]
) -> dict[str, CancelResult]:
    """Return the results that a cancellation would have now. Raises as it does."""
    results: dict[str, CancelResult] = {}
    for name in sorted(names):
        found = await broker.operations.run(ExplainDelivery(name, message_id))
        results[name] = _CANCEL_RESULT_BY_STATE.get(found.state, "settled")
    return results


def cancel_effects(results: Mapping[str, CancelResult], message_id: str = "") -> Effects:
    """Return the effects of a cancellation with these results by subscription."""
    effects = Effects(subject=message_id)
    for name, result in results.items():
        if (text := _CANCEL_EFFECT_TEXTS.get(result)) is not None:
            subject = Subject("subscription", name)
            effects.add(subject.effect("skip", f"{subject} {text}", Count(1)))
    return effects


def child_effects(pending_counts: Mapping[str, int]) -> Effects:
    """Return the effects of cancelling a job's children, given the pending members by job batch."""
    effects = Effects()
    for batch_id, pending in pending_counts.items():
        subject, count = Subject("job_batch", batch_id), Count(pending, is_exact=False)
        text = f"{subject} cancels {count.of('pending child job')}"
        effects.add(subject.effect("skip", text, count))
    return effects


def has_retention_limits(broker: BrokerServices, name: str) -> bool:
    """Return whether cancelling a message may let its topic remove other messages."""
    topic = broker.engine.topics.get(name)
    # Acknowledged retention removes only the message itself, and what was settled before.
    return topic is not None and has_limits(topic["config"])


async def preview_released_holds(
    broker: BrokerServices, principal: Principal | None, message_id: str, names: Sequence[str]
) -> Effects:
    """Return what a topic's limits remove once these subscriptions no longer need a message."""
    effects, position = Effects(), parse_message_id(message_id)
    if position is None or (name := topic_name(broker.engine, position[0])) is None:
        return effects
    topic_id, number, offset = position
    if has_retention_limits(broker, name):
        async with effects.computing("topic", "the retention of its topic"):
            moves = tuple(Move("subscription", one, "cancel", offset) for one in names)
            target = TopicPartition(topic_id, number, slot_of(name, number))
            previews = await preview_changes(broker, [PartitionChange(target, moves)])
            await Removals(broker, principal, effects).add(previews)
    return effects


def preview_abort(transaction: TransactionDescription) -> Effects:
    """Return the effects of aborting a transaction."""
    if transaction.state != "Ongoing":
        return Effects()
    subject = Subject("transaction", transaction.transactional_id)
    partitions = Count(len(transaction.partitions)).of("partition")
    text = (
        f"{subject} is aborted: its messages in {partitions} are discarded and its producer fails"
    )
    identity = transaction.producer, transaction.started_ns
    return Effects([subject.effect("delete", text)], subject=identity)


def confirmed_dead_letters(live: LiveSubscription, confirmation: Confirmation) -> int:
    """Return the number of dead letters that the preview of a purge has stated."""
    effect = Subject("subscription", live.name).effect("delete", "", Count(0))
    return confirmation.allowed_size(live.number, effect)


async def preview_dead_letter_purge(
    broker: BrokerServices, live: LiveSubscription, spec: TaskSpec, topics: Sequence[str]
) -> Effects:
    """Return the effects of purging a subscription's dead letters in ``topics``."""
    effects, subject = Effects(subject=live.number), Subject("subscription", live.name)
    async with effects.computing("subscription", f"the dead letters of {subject}", live.name):
        count, is_exact = None, True
        if spec.filter != Selection() or len(topics) < len(live.dead_letter_topics):
            count = await _count_matching_letters(broker, live, spec.filter, topics)
            is_exact = count is not None
        if count is None and (count := await broker.dead_letters.depth.measure(live)) is None:
            raise Unavailable("the dead letters are still being counted")
        if purged := Count(min(count, spec.limit or count), is_exact):
            text = f"the purge removes {purged.of('dead letter')} of {subject}"
            effects.add(subject.effect("delete", text, purged))
        offsets: PartitionOffsets = {}
        for name in topics:
            if (topic := await current_topic(broker.engine, broker.partitions, name)) is not None:
                number = topic_id_parse(topic["topic_id"]) or 0
                offsets |= {
                    (number, it["partition"]): it["high_offset"] for it in topic["partitions"]
                }
        effects.offsets = offsets
    return effects


async def _count_matching_letters(
    broker: BrokerServices, live: LiveSubscription, selection: Selection, topics: Sequence[str]
) -> int | None:
    """Count the pending dead letters that match, or return None if there are too many to read."""
    ledger, headers = (
        await broker.dead_letters.redrives.ledger(live),
        {"dead-letter-subscription": live.name},
    )
    count = pages = 0
    for name in topics:
        if (topic := await current_topic(broker.engine, broker.partitions, name)) is None:
            continue
        for one in topic["partitions"]:
            handled = ledger.handled_offsets(topic["topic_id"], one["partition"])
            offset, end = one["low_offset"], one.get("last_stable_offset", one["high_offset"])
            while one["records"] and (offset := handled.next_missing(offset)) < end:
                if (pages := pages + 1) > _PAGES_READ_MAX:
                    return None
                # A read from memory does not yield by itself.
                await asyncio.sleep(0)
                page = await read_partition(
                    broker.operations, name, one["partition"], offset, headers
                )
                pending = (letter for letter in page.messages if letter.offset not in handled)
                count += sum(map(selection.matches, pending))
                offset = page.next_offset
    return count
