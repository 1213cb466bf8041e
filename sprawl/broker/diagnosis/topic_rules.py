"""Decide why a topic keeps messages that its subscriptions have finished. Does no I/O."""

import shlex
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import Struct

from sprawl.broker.diagnosis.findings import finding, format_messages
from sprawl.broker.interests.model import Interest, PartitionInterests
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.broker.topics.retention import Retention
from sprawl.limits import MIB

# A partition may exceed its size or count limit by this factor before a delay is reported.
_EXCESS_FACTOR: Final = 2
# The Celery transport of 0.6.0 and earlier gave its dead-letter topics this retention age.
_CELERY_DEAD_LETTER_AGE_S: Final = 14 * 86_400


class TopicObservation(Struct, frozen=True, kw_only=True):
    """The state of a topic that has messages.

    - ``is_large``: whether its size is worth a warning.
    - ``expires``: whether a TTL or ``discard=old`` bounds it.
    - ``may_see``: whether the caller may see the name of an interest's subscription or group.
    """

    name: str
    retention: Retention
    records: int
    size_bytes: int
    is_large: bool
    expires: bool
    partitions: Sequence[PartitionInterests]
    may_see: Callable[[Interest], bool]

    @property
    def size(self) -> str:
        """The topic's contents in a sentence."""
        return f"{format_messages(self.records)} ({self.size_bytes / MIB:,.1f} MiB)"

    def counts(self, *kinds: str) -> Counter[tuple[str, str]]:
        """Return the messages that each consumer of these kinds needs, by its kind and name."""
        counts = Counter[tuple[str, str]]()
        for interest in (interest for one in self.partitions for interest in one.interests):
            if interest.kind in kinds:
                counts[interest.kind, interest.name if self.may_see(interest) else ""] += (
                    interest.count
                )
        return counts


def diagnose_topic(seen: TopicObservation) -> Diagnosis | None:
    """Return the first finding, or None for a topic whose size is bounded."""
    return next(filter(None, (rule(seen) for rule in _RULES)), None)


def _unbounded_queue(seen: TopicObservation) -> Diagnosis | None:
    """Report ``unbounded_queue`` if a large topic has no limit, and a subscription has settled most of it."""
    backlogs = seen.counts("subscription").values()
    if not seen.is_large or any(seen.retention) or seen.expires or not backlogs:
        return None
    if 2 * min(backlogs) > seen.records:
        # This is a backlog, which the diagnosis of the subscription reports.
        return None
    return finding(
        "unbounded_queue",
        f"It keeps finished jobs without a limit, and has {seen.size}.",
        f"Remove them with: sprawlctl topic edit {seen.name} --retention-acknowledged. "
        "To keep a history, set --retention-age instead.",
        warns=True,
    )


def _no_worker(seen: TopicObservation) -> Diagnosis | None:
    """Report ``no_worker_subscription`` if no subscription can cause a removal by acknowledged retention."""
    if not seen.retention.is_acknowledged or not seen.counts("subscription", "group"):
        return None
    if any(one.release_start is not None for one in seen.partitions):
        return None
    return finding(
        "no_worker_subscription",
        f"Acknowledged retention removes none of its {seen.size}. Consumer groups, subscriptions "
        "with a pattern and those of a credential that may only read cannot cause a removal.",
        "List the topic by name in its worker's subscription, and grant that subscription's name to "
        "the worker's credential with --subscription. Or set another retention limit.",
        warns=True,
    )


def _retention_blocked(seen: TopicObservation) -> Diagnosis | None:
    """Report ``retention_blocked`` if one subscription or group keeps most of a large topic."""
    if not (seen.retention.is_acknowledged and seen.is_large):
        return None
    fastest = min(seen.counts("subscription").values(), default=seen.records)
    for (kind, name), count in seen.counts("subscription", "group").most_common(1):
        if 2 * (count - fastest) >= seen.records:
            separator = "-- " if name.startswith("-") else ""
            return finding(
                "retention_blocked",
                f"It has {seen.size}, because {f'{kind} {name}' if name else f'a {kind}'} still "
                f"needs up to {format_messages(count)} that a subscription has finished.",
                f"Start its consumers. If it is unused, delete it with: sprawlctl {kind} delete "
                f"{separator}{shlex.quote(name or 'NAME')}",
                warns=True,
            )
    return None


def _messages_before_start(seen: TopicObservation) -> Diagnosis | None:
    """Report ``messages_before_start`` if most of a large topic precedes the start position of its workers."""
    count = sum(max(min(it.release_start or 0, it.end) - it.start, 0) for it in seen.partitions)
    if not (seen.retention.is_acknowledged and seen.is_large and 2 * count >= seen.records):
        return None
    return finding(
        "messages_before_start",
        f"It has {seen.size}. Up to {format_messages(count)} precede the start position of its "
        "workers, so acknowledged retention keeps them.",
        "Deliver them with: sprawlctl subscription seek NAME earliest. Or remove them with a purge.",
        warns=True,
    )


def _unmatched_messages(seen: TopicObservation) -> Diagnosis | None:
    """Report ``unmatched_messages`` if a topic keeps messages that no worker's filter has matched."""
    if not (seen.retention.is_acknowledged and (count := seen.counts("unmatched").total())):
        return None
    return finding(
        "unmatched_messages",
        f"Acknowledged retention keeps at least {format_messages(count)} that no worker's filter "
        "has matched.",
        "Create a subscription whose filter matches them. To discard them instead, purge the topic "
        "or give it a retention age.",
        warns=True,
    )


def _delay_holds_retention(seen: TopicObservation) -> Diagnosis | None:
    """Report ``delay_holds_retention`` if a delayed or failed message keeps a topic at twice its size or count limit."""
    if not exceeds_limits(seen.retention, seen.records, seen.size_bytes, len(seen.partitions)):
        return None
    if not seen.counts("delay", "failure"):
        return None
    return finding(
        "delay_holds_retention",
        f"It exceeds its retention limit with {seen.size}, because a delayed or failed message "
        "keeps the unsettled messages after it.",
        "Start the topic's workers, cancel that message, or give long delays their own topic.",
        warns=True,
    )


def _dead_letters_expire(seen: TopicObservation) -> Diagnosis | None:
    """Report ``dead_letters_expire`` if a Celery dead-letter topic has messages, and the 14-day limit of old workers."""
    if not has_celery_dead_letter_limit(seen.name, seen.retention):
        return None
    return finding(
        "dead_letters_expire",
        f"It deletes failed tasks after 14 days, and has {seen.size}. Earlier Celery workers set "
        "this limit by default.",
        f"Remove it with: sprawlctl topic edit {seen.name} --retention-age 0. "
        "To keep a limit without this warning, set any other age.",
        warns=True,
    )


def has_celery_dead_letter_limit(topic: str, limits: Retention) -> bool:
    """Return True for ``NAMESPACE.dead.QUEUE`` with the age limit that old workers gave it."""
    return ".dead." in topic and limits.age_s == _CELERY_DEAD_LETTER_AGE_S


def exceeds_limits(limits: Retention, records: int, size_bytes: int, partitions: int) -> bool:
    """Return True if a topic is far above the size or count limits of its partitions."""
    amounts = (records, limits.count_max), (size_bytes, limits.bytes_max)
    return any(0 < _EXCESS_FACTOR * partitions * limit < amount for amount, limit in amounts)


_RULES: Final = (
    _unbounded_queue,
    _no_worker,
    _retention_blocked,
    _messages_before_start,
    _unmatched_messages,
    _delay_holds_retention,
    _dead_letters_expire,
)
