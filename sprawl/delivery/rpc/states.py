"""The delivery states of messages, and their summary for a subscription."""

from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, Self

from sprawl._native import topic_id_text
from sprawl.common.native_types import DeliverySummary, RecordState
from sprawl.limits import PARTITION_STATS_LISTED_MAX, STATS_CONSUMERS_MAX

UnsettledState = Literal["waiting", "delayed", "blocked", "leased", "dead_lettered"]
"""A ``dead_lettered`` message is unsettled until its dead letter is stored."""

COUNT_FIELDS: Final = ("waiting", "delayed", "blocked", "leased", "dead_lettered", "retrying")
_BLOCKER_STATES: Final[dict[str, UnsettledState]] = {
    "retry": "delayed",
    "fenced": "blocked",
    "leased": "leased",
    "stopping": "leased",
    "dead": "dead_lettered",
}


class Lease(NamedTuple):
    """A leased message. ``leased_ns`` is the time of its delivery, or 0 if that is unknown."""

    leased_ns: int
    message_id: str
    attempts: int
    until_ns: int


@dataclass(frozen=True, slots=True)
class ConsumerLeases:
    """The number of a consumer's leases, and the oldest of them in order."""

    count: int
    oldest: list[Lease]


class Blocker(NamedTuple):
    """A message that ``blocked_count`` later ones with its key wait for."""

    message_id: str
    state: UnsettledState
    attempts: int
    until_ns: int
    last_error: str
    blocked_count: int


class LastDue(NamedTuple):
    """The latest due time of some delayed messages. After a restore, it may be a lower bound."""

    due_ns: int = 0
    is_lower_bound: bool = False


@dataclass(slots=True, kw_only=True)
class StateSummary:
    """The numbers of unsettled messages in the states of ``explain``.

    - ``retrying``: the ``delayed`` messages that were nacked.
    - ``is_exact``: False if some messages were not examined. They count as ``waiting``.
    - ``last_due``: by topic id, for a bounded number of topics with delayed messages.
    - ``blocker``: the message that blocks the most others. A retry takes precedence.
    - ``consumers``: leases by consumer id, oldest first. Restored leases have id 0.
    - ``throttled_keys``: the keys that wait for ``max_rate_per_key``, counted in each partition.
    - ``has_too_many_keys``: whether new keys wait because a table of keys is full.
    """

    waiting: int = 0
    delayed: int = 0
    retrying: int = 0
    blocked: int = 0
    leased: int = 0
    dead_lettered: int = 0
    is_exact: bool = True
    next_due_ns: int | None = None
    last_due: dict[int, LastDue] = field(default_factory=dict)
    blocker: Blocker | None = None
    consumers: dict[int, ConsumerLeases] = field(default_factory=dict)
    throttled_keys: int = 0
    has_too_many_keys: bool = False

    @classmethod
    def from_native(cls, summary: DeliverySummary) -> Self:
        """Convert the engine's summary of some partitions."""
        return cls(
            **{name: getattr(summary, name) for name in COUNT_FIELDS},
            is_exact=summary.is_exact,
            throttled_keys=summary.throttled_keys,
            has_too_many_keys=summary.has_too_many_keys,
            next_due_ns=summary.next_due_ns,
            last_due={topic_id: LastDue(*last) for topic_id, last in summary.last_due},
            blocker=None if summary.blocker is None else _blocker(*summary.blocker),
            consumers={
                consumer: ConsumerLeases(count, list(map(_lease, oldest)))
                for consumer, count, oldest in summary.consumers
            },
        )

    def join(self, other: StateSummary, leases_max: int) -> None:
        """Merge in the summary of other partitions, keeping ``leases_max`` leases per consumer."""
        for name in COUNT_FIELDS:
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.is_exact &= other.is_exact
        self.throttled_keys += other.throttled_keys
        self.has_too_many_keys |= other.has_too_many_keys
        self.next_due_ns = min(filter(None, (self.next_due_ns, other.next_due_ns)), default=None)
        for topic_id, last in other.last_due.items():
            if topic_id in self.last_due or len(self.last_due) < PARTITION_STATS_LISTED_MAX:
                own = self.last_due.get(topic_id, last)
                self.last_due[topic_id] = LastDue(
                    max(own.due_ns, last.due_ns), own.is_lower_bound or last.is_lower_bound
                )
        blockers = [one for one in (self.blocker, other.blocker) if one is not None]
        if blockers:
            self.blocker = max(
                blockers, key=lambda one: (one.state == "delayed", one.blocked_count)
            )
        for consumer, more in other.consumers.items():
            known = self.consumers.get(consumer, ConsumerLeases(0, []))
            oldest = sorted(known.oldest + more.oldest)[:leases_max]
            self.consumers[consumer] = ConsumerLeases(known.count + more.count, oldest)
        by_age = sorted(self.consumers.items(), key=lambda item: item[1].oldest)
        self.consumers = dict(by_age[:STATS_CONSUMERS_MAX])


def _message_id(record: RecordState) -> str:
    topic_id, partition, offset = record.position
    return f"{topic_id_text(topic_id)}-{partition}-{offset}"


def _lease(record: RecordState) -> Lease:
    return Lease(record.leased_ns, _message_id(record), record.attempts, record.until_ns)


def _blocker(record: RecordState, count: int) -> Blocker:
    state = _BLOCKER_STATES.get(record.name, "waiting")
    return Blocker(
        _message_id(record), state, record.attempts, record.until_ns, record.last_error, count
    )
