"""The expected state of every message in every subscription. This module performs no I/O.

Where the manual allows several results, the model keeps bounds and cites the rule.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Literal

Cause = Literal["ttl", "retention", "compaction", "purge"]
State = Literal["pending", "acknowledged", "cancelled", "skipped", "dead_lettered", "removed"]
Verb = Literal["ack", "nack", "term"]


INVARIANTS = {
    "G1": "a message is delivered until it is settled or removed",
    "G2": "an unpublished or rejected message is never delivered",
    "G3": "an acknowledged write survives faults",
    "G4": "a response follows the fsync, and a failed fsync stops the node",
    "G5": "a key's messages are delivered in order",
    "G6": "a retry is stored once",
    "G7": "a committed offset is durable",
    "G8": "a message expires neither early nor late",
    "G9": "moves change no message",
    "G10": "corrupt data is never served, and readers get a gap",
    "G11": "a leader without a quorum acknowledges nothing, and rejects requests within 2 s",
    "G12": "publishing resumes within 5 s of a single fault",
    "G13": "a stalled reader uses at most its write budget",
    "G14": "a publish is never acknowledged below the requested level",
    "G15": "delivery times and schedules follow a clock step, which deletes nothing",
    "Q1": "only a job that may have started uses an attempt",
    "Q2": "two jobs with one key never run at once",
    "Q3": "a fault keeps a job's state",
    "Q4": "a successful publish has stored its message once",
    "Q5": "a job's id is unique while the job waits",
    "counts": "reported counts equal the model's",
    "space": "stored bytes are bounded by live bytes",
    "isolation": "one user's action never changes what an unrelated user sees",
    "removal": "removed data stays removed",
    "state": "a restart, move or restore changes no visible state",
    "preview": "a dry run changes nothing and predicts the effects",
    "requests": "a valid request succeeds, and an invalid one is rejected",
}
"""The guarantees of docs/reference/guarantees.md that a run checks, and further invariants."""


class Violation(AssertionError):
    """The broker disagrees with the model."""

    def __init__(self, detail: str, invariant: str = "requests") -> None:
        super().__init__(f"{invariant} ({INVARIANTS[invariant]}): {detail}")
        self.detail, self.invariant = detail, invariant


@dataclass(eq=False)
class Topic:
    """One topic across deletions. ``name`` differs from ``original_name`` after a rename."""

    id: str
    name: str
    original_name: str
    is_compacted: bool
    is_deleted: bool = False
    messages: list[Message] = field(default_factory=list, repr=False)
    imported_ends: list[int] | None = None
    """The end offsets of a mirror, until its promotion."""
    group_offsets: dict[int, int] = field(default_factory=dict)
    """The offsets of its consumer group that were set since its last deletion, by partition."""
    config: dict[str, Any] = field(default_factory=dict, repr=False)
    """The settings that requests have given it."""
    has_had_group: bool = False
    """Whether its group may have members or offsets that ``group_offsets`` lacks."""
    has_grown: bool = False
    """Whether partitions were added."""
    has_had_limit: bool = False
    """Whether a limit or acknowledged retention may have moved its start offsets."""

    @property
    def path(self) -> str:
        return f"/v1/topics/{self.name}"

    @property
    def partition_count(self) -> int:
        return self.config["partitions"]

    @property
    def group(self) -> str:
        return f"{self.original_name.partition('.')[0]}-readers-{self.id}"

    @property
    def group_path(self) -> str:
        return f"/v1/consumer-groups/{self.group}"

    @property
    def readable(self) -> list[Message]:
        return [message for message in self.messages if message.removed_by is None]


@dataclass(eq=False)
class Message:
    """A message whose publish was acknowledged. Its payload is unique."""

    id: str
    payload: str
    topic: Topic
    partition: int
    offset: int
    key: str | None = None
    delay_s: float = 0
    removable_by: Cause | None = None
    has_idempotency_key: bool = False
    removed_by: Cause | None = None
    reply_to: str | None = None
    """The header that makes it a request."""
    reply_secret: str | None = field(default=None, repr=False)
    """The requester's secret, until a consumer has replied."""
    batch_gaps: int = 0
    """The offsets without a record in its imported batch. Counts inside the batch are estimates."""
    published_s: float = field(default_factory=time.time, repr=False)
    has_producer_timestamp: bool = field(default=False, repr=False)
    """Whether a Kafka producer set its timestamp, which then precedes its append."""
    was_dead_lettered: bool = False
    has_failed: bool = False
    """Whether a consumer has nacked or terminated it, which can make limits wait."""
    is_released: bool = False
    """Whether it may be in a settled range, which subscriptions skip and each replica cleans."""
    is_placed_by_key: bool = False
    """Whether the broker chose its partition by its key."""
    expired_s: float | None = None
    """A time by which its TTL has ended."""
    request: dict[str, Any] | None = field(default=None, repr=False)
    """The arguments of its publish request, for as long as a resend is a duplicate."""
    record: dict[str, Any] | None = field(default=None, repr=False)
    """The fields that the first read returned."""

    def __str__(self) -> str:
        return f"{self.payload} ({self.id})"

    @property
    def is_postponed(self) -> bool:
        """Whether it is due only after the test."""
        return self.delay_s > 60

    @property
    def is_hole(self) -> bool:
        """Whether it was removed without moving the log start offset."""
        return self.removed_by in {"ttl", "compaction"} or (
            self.is_released and self.removed_by == "retention"
        )

    @property
    def ordering_key(self) -> str | None:
        return None if self.delay_s else self.key

    def shares_key_with(self, other: Message) -> bool:
        """Whether key order keeps the two from being leased together."""
        places = [(one.topic, one.partition, one.key) for one in (self, other)]
        is_stored = (
            self.removed_by is None and other.removed_by is None and not self.topic.is_deleted
        )
        return self.key is not None and places[0] == places[1] and is_stored

    def follows(self, other: Message) -> bool:
        is_same_partition = (self.topic, self.partition) == (other.topic, other.partition)
        return is_same_partition and self.offset > other.offset


@dataclass(frozen=True)
class Lease:
    """A delivery that the test holds. It is valid until ``until_s``, unless ``epoch`` ends.

    A durable lease has no ``epoch``. An unstarted one was prefetched and has no confirmed start.
    """

    ack_id: str
    message_id: str
    attempt: int
    until_s: float
    epoch: tuple[int, int] | None
    is_unstarted: bool = False
    needs_confirmation: bool = False


@dataclass(eq=False)
class Delivery:
    """The state of a message, or of a redriven copy of it, in one subscription."""

    message: Message
    is_copy: bool = False
    state: State = "pending"
    lease: Lease | None = None
    is_promoted: bool = False
    next_attempt: int | None = None
    """The attempt number of its next lease, if that is certain."""
    last_error: str | None = None
    """The reason of its last nack, if the broker has stored it."""
    has_cause: bool = False
    """Whether the broker has stored why it is settled."""
    holds_key: bool = False
    """Whether its lease was granted under key order, which has applied ever since."""
    may_be_rewound: bool = False
    """Whether a seek has moved back over it although it is released, so that it may be pending."""
    precedes_start: bool = False
    """Whether it lies before the position at which the subscription began to read its topic."""
    is_ordered: bool = False
    """Whether key order has applied ever since it became pending."""
    holds_delay: bool = False
    """Whether it dates from the publish and was not pending a second time. Settling ends a hold."""

    @property
    def is_postponed(self) -> bool:
        return self.message.is_postponed and not (self.is_promoted or self.is_copy)

    @property
    def is_active(self) -> bool:
        """Whether it is part of the backlog. A deleted topic's messages are not."""
        return self.state == "pending" and (self.is_copy or not self.message.topic.is_deleted)


@dataclass(eq=False)
class DeadLetter:
    """A dead letter. Its ``id`` is unknown until a listing has shown it."""

    message: Message
    id: str | None = None
    state: Literal["listed", "redriven", "purged"] = "listed"


@dataclass
class LostCount:
    """Bounds of a subscription's ``lost``.

    ``deferred`` messages expired or were in a key's stored backlog. They need not be counted while
    ``backlog`` is an estimate.
    """

    least: int = 0
    deferred: int = 0
    most: int = 0

    def add_from_backlog(self, *, is_certain: bool) -> None:
        """Count a message that retention has removed from a key's stored backlog."""
        self.most += 1
        self.deferred += is_certain

    def excuse_uncounted(self) -> None:
        """Stop expecting the removed messages that are not counted yet."""
        self.deferred = 0

    def add(self, cause: Cause | None, *, is_certain: bool = True) -> None:
        if cause == "purge":
            return
        self.most += 1
        # Compaction counts only for a message that awaited redelivery.
        if is_certain and cause == "ttl":
            self.deferred += 1
        elif is_certain and cause == "retention":
            self.least += 1

    def observe(self, count: int, *, is_final: bool) -> None:
        """Narrow the bounds to an accepted ``count``, which can no longer grow if ``is_final``."""
        self.deferred = max(0, self.deferred - (count - self.least))
        self.least = count
        if is_final:
            self.most = count


@dataclass(eq=False)
class Subscription:
    """A subscription. ``deliveries`` is keyed by payload, or for a copy by its dead letter's id."""

    name: str
    config: dict[str, Any]
    deliveries: dict[str, Delivery] = field(default_factory=dict)
    dead_letters: list[DeadLetter] = field(default_factory=list)
    steps: dict[str, set[str]] = field(default_factory=dict)
    """The names of each job's confirmed steps, by its broker id."""
    lost: LostCount = field(default_factory=LostCount)
    was_reloaded: bool = False
    """Whether its progress may have been restored since it was last drained."""
    has_unknown_leases: bool = False
    """Whether the response to a pull may have been lost."""

    @property
    def path(self) -> str:
        return f"/v1/subscriptions/{self.name}"

    @property
    def active(self) -> list[Delivery]:
        return [one for one in self.deliveries.values() if one.is_active]

    @property
    def leased(self) -> list[Delivery]:
        return [one for one in self.deliveries.values() if one.lease is not None]

    @property
    def listed(self) -> list[DeadLetter]:
        return [letter for letter in self.dead_letters if letter.state == "listed"]

    def reads(self, topic: Topic) -> bool:
        return any(fnmatchcase(topic.original_name, one) for one in self.config["topics"])

    def add(self, message: Message) -> Delivery:
        delivery = Delivery(message, is_ordered=self.config.get("order") == "key")
        self.deliveries[message.payload] = delivery
        return delivery

    def start(self, topic: Topic) -> None:
        """Begin to read an existing topic at the configured position."""
        for message in topic.messages:
            delivery = self.add(message)
            delivery.precedes_start = self.config.get("from") != "earliest"
            self.seek(delivery, is_skipped=delivery.precedes_start)

    def forget(self, topic: Topic) -> None:
        """Stop reading a topic."""
        self.lost.least = 0
        self.lost.excuse_uncounted()
        for message in topic.messages:
            del self.deliveries[message.payload]

    def predecessors(self, delivery: Delivery) -> Iterator[Delivery]:
        """Yield the pending messages that key order must deliver before this one."""
        message = delivery.message
        if not delivery.is_ordered or message.ordering_key is None:
            return
        for earlier in message.topic.messages[: message.topic.messages.index(message)]:
            is_comparable = earlier.partition == message.partition or (
                earlier.is_placed_by_key and message.is_placed_by_key
            )
            other = self.deliveries[earlier.payload]
            is_waiting = other.state == "pending" and other.is_ordered and not earlier.removable_by
            if earlier.ordering_key == message.key and is_comparable and is_waiting:
                yield other

    def is_last_attempt(self, lease: Lease) -> bool:
        return 0 < self.config["max_attempts"] <= lease.attempt

    def may_repeat(self, delivery: Delivery) -> bool:
        """Whether a settled message may be delivered again, because a seek has moved back over it."""
        return delivery.may_be_rewound and delivery.state == "acknowledged"

    def may_be_uncounted(self, delivery: Delivery) -> bool:
        """Whether a pending message may be held by key order, which progress does not store."""
        message = delivery.message
        return self.was_reloaded and any(
            message.ordering_key is not None
            and message.ordering_key == other.message.ordering_key
            and delivery.is_copy == other.is_copy
            and other is not delivery
            and (delivery.is_copy or message.follows(other.message))
            for other in self.deliveries.values()
        )

    def settle(self, delivery: Delivery, verb: Verb) -> None:
        """Apply an ack, nack or term that the broker accepted."""
        lease, delivery.lease = delivery.lease, None
        assert lease is not None
        delivery.message.has_failed |= verb != "ack"
        if verb == "ack":
            delivery.state = "acknowledged"
        elif not delivery.is_copy and delivery.message.removed_by is not None:
            self.lose(delivery)
        elif verb == "term" or self.is_last_attempt(lease):
            delivery.state = "dead_lettered"
            delivery.message.was_dead_lettered = True
            self.dead_letters.append(DeadLetter(delivery.message))

    def release(self, delivery: Delivery) -> None:
        """Forget a lease that has ended without effect."""
        delivery.lease = None
        if not delivery.is_copy and delivery.message.removed_by is not None:
            self.lose(delivery)

    def lose(self, delivery: Delivery) -> None:
        """Count a pending message as removed."""
        message = delivery.message
        # With fair delivery, the messages without a key have a backlog too.
        may_be_in_backlog = self.config.get("fair") or (
            message.key is not None and self.was_reloaded
        )
        # A purge invalidates the count of a backlog.
        is_counted = all(one.removed_by != "purge" for one in message.topic.messages)
        if may_be_in_backlog and message.removed_by == "retention" and not message.is_released:
            self.lost.add_from_backlog(is_certain=is_counted)
        else:
            is_certain = not (message.is_released or self.may_be_uncounted(delivery))
            self.lost.add(message.removed_by, is_certain=is_certain)
        delivery.state = "removed"

    def seek(self, delivery: Delivery, *, is_skipped: bool) -> None:
        """Move the position after a message, or to or before it."""
        delivery.next_attempt = delivery.last_error = None
        delivery.precedes_start &= is_skipped
        delivery.holds_delay &= delivery.state == "pending"
        delivery.may_be_rewound = False
        delivery.lease, delivery.is_promoted = None, False
        self.lost.excuse_uncounted()
        if delivery.state == "cancelled":
            # A seek back counts it again if it has expired.
            self.lost.most += delivery.message.removed_by == "ttl"
        elif is_skipped:
            if delivery.state in {"pending", "removed"}:
                delivery.state, delivery.has_cause = "skipped", True
        elif delivery.message.removed_by is None and delivery.message.is_released:
            delivery.state, delivery.has_cause = "acknowledged", False
            delivery.may_be_rewound, delivery.is_ordered = True, False
        elif delivery.message.removed_by is None:
            delivery.state = "pending"
        else:
            delivery.state = "removed"
            # A seek back counts the expired messages after the new position again.
            self.lost.most += delivery.message.removed_by == "ttl"

    def finish_replay(self) -> None:
        """Record that a drain has read the restored progress."""
        self.was_reloaded = False

    def redrive(self, letter: DeadLetter) -> None:
        assert letter.id is not None
        letter.state = "redriven"
        self.deliveries[letter.id] = Delivery(letter.message, is_copy=True)


@dataclass(frozen=True)
class Reply:
    """A reply that its requester has not received yet, and the state of the cluster at that time."""

    request: Message
    path: str
    secret: str
    sent_s: float
    slot_epoch: int
    crashes: int
    handovers: int


@dataclass
class Model:
    """All topics and subscriptions."""

    topics: list[Topic] = field(default_factory=list)
    subscriptions: list[Subscription] = field(default_factory=list)
    replies: list[Reply] = field(default_factory=list)
    is_cluster: bool = False
    has_bucket: bool = False
    has_transactions: bool = False
    faults: int = 0
    """The number of crashes and failovers so far."""
    crashes: int = 0
    """The number of faults so far in which a node lost its memory without a handover."""
    handovers: int = 0
    """The number of planned changes of leadership so far."""
    slot_epoch: int = 0
    is_restored: bool = False
    """Whether it describes a node that was restored from a backup or the bucket."""

    @property
    def epoch(self) -> tuple[int, int]:
        """A value that changes whenever leases may have been lost."""
        return self.faults, self.slot_epoch

    @property
    def live_topics(self) -> list[Topic]:
        return [topic for topic in self.topics if not topic.is_deleted]

    @property
    def messages(self) -> list[Message]:
        return [message for topic in self.topics for message in topic.messages]

    def may_reappear(self, message: Message) -> bool:
        """Whether another leader may still have a removed message. Replicas clean separately."""
        return self.is_cluster and message.is_hole and message.removed_by != "ttl"

    def may_differ_between_replicas(self, message: Message) -> bool:
        """Whether compaction or cleaning may have removed a message from only some replicas.

        Counts and lookups by id come from each partition's leader. A topic read comes from the
        leader of partition 0, which may be a follower of the other partitions.
        """
        return self.is_cluster and (message.removable_by == "compaction" or message.is_released)

    def count_error_max(self, topic: Topic) -> int:
        """How far a topic's count may be off: part of a segment with hidden offsets is estimated."""
        removed = [one for one in topic.messages if one.removed_by in {"retention", "purge"}]
        # A limit can also move a start offset past hidden offsets alone.
        count = len(removed) + (topic.partition_count if topic.has_had_limit else 0)
        # An import can leave any share of a segment's offsets empty, which weighs on all its messages.
        sparse = {one.partition for one in topic.messages if one.batch_gaps and topic.has_had_limit}
        count += sum(one.partition in sparse for one in topic.readable)
        return count if self.has_bucket and self.has_transactions else 0

    def deliveries_of(self, message: Message) -> Iterator[tuple[Subscription, Delivery]]:
        for subscription in self.subscriptions:
            if subscription.reads(message.topic):
                yield subscription, subscription.deliveries[message.payload]

    def publish(self, message: Message) -> None:
        message.topic.messages.append(message)
        for subscription in self.subscriptions:
            if subscription.reads(message.topic):
                subscription.add(message).holds_delay = True

    def remove(self, message: Message, cause: Cause) -> None:
        """Record that a message is unreadable. A leased one stays pending until its lease ends."""
        message.removed_by = cause
        for subscription, delivery in self.deliveries_of(message):
            if cause == "purge":
                subscription.lost.excuse_uncounted()
            if cause == "retention":
                subscription.lost.least -= message.batch_gaps
                subscription.lost.most += message.batch_gaps
            if subscription.may_repeat(delivery):
                subscription.lost.add(cause, is_certain=False)
            if delivery.state == "pending" and delivery.lease is None:
                subscription.lose(delivery)

    def reload(self, *, keeps_leases: bool = False) -> None:
        """Record that subscriptions restore their progress."""
        self.faults += not keeps_leases
        for subscription in self.subscriptions:
            subscription.was_reloaded = True

    def observe_slot_epoch(self, slot_epoch: int) -> None:
        if slot_epoch > self.slot_epoch:
            self.slot_epoch = slot_epoch
            self.reload()

    def is_valid(self, lease: Lease | None, now_s: float) -> bool:
        """Whether the broker must still honour a lease."""
        return lease is not None and lease.epoch in {None, self.epoch} and now_s < lease.until_s - 2
