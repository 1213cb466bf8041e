"""The context of an operation, and the requests that several operations share."""

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import pairwise
from typing import Any

from sprawl.client.replies import REPLY_HEADER, ReplyAddress
from sprawl.limits import BATCH_RECORDS_MAX
from tests.accounting.announced import Announcements
from tests.accounting.checks import PENDING_STATES
from tests.accounting.client import Client
from tests.accounting.deployment import Deployment
from tests.accounting.model import (
    Delivery,
    Lease,
    Message,
    Model,
    Subscription,
    Topic,
    Verb,
    Violation,
)
from tests.accounting.scheduler import Scheduler
from tests.accounting.users import User
from tests.support.api.imports import IMPORT, import_body

_GAPS = (0, 0, 1, 1, 5, 20_000, 1 << 33)
VERBS: tuple[Verb, ...] = ("ack", "nack", "term")


class NotApplicable(Exception):
    """The operation has nothing to act on. It must not have changed anything."""


@dataclass
class Context:
    """One user's part of a run. Each method sends requests and updates the model.

    Each step gets a copy with its own ``random`` and ``step``.
    """

    deployment: Deployment
    random: random.Random
    model: Model
    steps: list[str] = field(default_factory=list)
    user: User = field(default_factory=User)
    neighbors: list[Context] = field(default_factory=list, repr=False)
    """The contexts of the other users."""
    scheduler: Scheduler = field(default_factory=Scheduler)
    step: int = -1
    """The index of the current step's description in ``steps``."""
    restored_client: Client | None = None
    """Replaces ``client`` while a restored node is checked."""
    announcements: Announcements = field(default_factory=Announcements, repr=False)

    def __post_init__(self) -> None:
        self.scheduler.before_pause = self.announcements.check_progress

    @property
    def client(self) -> Client:
        return self.restored_client or Client(
            self.deployment,
            self.scheduler,
            self.user.token,
            announcements=self.announcements,
            models=self.models,
        )

    @property
    def admin(self) -> Client:
        return replace(self.client, token=None)

    @property
    def token(self) -> str | None:
        """The user's token, for requests that ``client`` does not send."""
        admin = self.deployment.admin
        return self.user.token or (admin.token if admin else None)

    @property
    def models(self) -> list[Model]:
        return [one.model for one in (self, *self.neighbors)]

    @property
    def step_id(self) -> str:
        """A name that no other step uses."""
        return self.user.qualify(f"step-{self.step}", "-")

    def manager_of(self, subscription: Subscription) -> Client:
        """Return a client that may change a subscription."""
        return self.admin if subscription.config.get("hold_retention") else self.client

    def log(self, detail: str) -> None:
        """Add a detail to the description of the current step."""
        self.steps[self.step] += f"\n      {detail}"

    def sleep(self, seconds: float) -> None:
        self.scheduler.pause(seconds)

    def record_crash(self, *, keeps_leases: bool = False) -> None:
        """Record for all users that a node has lost its memory."""
        for model in self.models:
            model.crashes += 1
            model.reload(keeps_leases=keeps_leases)

    def record_handover(self) -> None:
        """Record for all users that leadership moves as planned."""
        for model in self.models:
            model.handovers += 1
            model.reload()

    def choose[T](self, options: Sequence[T]) -> T:
        if not options:
            raise NotApplicable
        return self.random.choice(options)

    def choose_some[T](self, options: Sequence[T]) -> list[T]:
        if not options:
            raise NotApplicable
        return self.random.sample(options, self.random.randint(1, len(options)))

    def wait_until(
        self,
        what: str,
        condition: Callable[[], object],
        seconds: float = 120,
        invariant: str = "requests",
    ) -> None:
        started_s = time.monotonic()
        while not condition():
            if (elapsed_s := time.monotonic() - started_s) > seconds:
                raise Violation(f"timed out after {seconds} s: {what}", invariant)
            self.sleep(min(0.02 + elapsed_s / 4, 5 if self.deployment.is_simulated else 0.2))

    def create_topic(self, name: str, **settings: object) -> None:
        config = self.user.topics[name]
        topic_id = self.client.call("PUT", f"/v1/topics/{name}", config | settings)["topic_id"]
        topic = Topic(topic_id, name, name, "cleanup_policy" in config, config=dict(config))
        self.model.topics.append(topic)
        self.log(f"{name} is {topic_id}: {config}")

    def configure_topic(self, topic: Topic, *, force: bool = False, **config: Any) -> None:
        self.client.call("PUT", f"{topic.path}?mode=update" + "&force=true" * force, config)
        self.log(f"{topic.name}: {config}")
        retention = topic.config.get("retention", {}) | config.get("retention", {})
        topic.config |= config | {"retention": {k: v for k, v in retention.items() if v}}

    def next_payload(self, skipped: int = 0, prefix: str = "m") -> str:
        """Return a payload that is unique in the run, and not the start of another one."""
        return self.user.qualify(f"{prefix}{len(self.model.messages) + skipped:04}", "-")

    def undelete_topic(self, topic: Topic) -> None:
        """Restore a topic, under a new name if its own is taken."""
        is_taken = any(other.name == topic.name for other in self.model.live_topics)
        path = f"/v1/topics/{topic.name}:undelete?topic_id={topic.id}"
        self.client.call("POST", path + "&rename=true" * is_taken, if_repeated=(404, 409))
        topic.is_deleted = False
        if is_taken:
            topic.name += f"~restored-{topic.id}"
        self.log(f"{topic.id} is {topic.name}")

    def import_records(self, topic: Topic, partition: int) -> None:
        """Import a few records into a mirror, with gaps before, between and after them."""
        with self.scheduler.uninterrupted():
            self._import_records(topic, partition)

    def _import_records(self, topic: Topic, partition: int) -> None:
        assert topic.imported_ends is not None
        self.model.has_transactions = True
        expected_end = topic.imported_ends[partition]
        start = 0 if expected_end else self.random.choice(_GAPS)
        end, records = max(start, expected_end), []
        for _ in range(self.random.randint(0, 4)):
            offset, key = end + self.random.choice(_GAPS), self.random.choice("abcd")
            payload, end = self.next_payload(), offset + 1
            records.append((offset, time.time_ns() // 1_000_000, key, payload, None))
            message_id = f"{topic.id}-{partition}-{offset}"
            self.model.publish(Message(message_id, payload, topic, partition, offset, key))
        gaps = [after[0] - before[0] - 1 for before, after in pairwise(records)]
        for message in topic.messages[len(topic.messages) - len(records) :]:
            message.batch_gaps = sum(gap for gap in gaps if gap < BATCH_RECORDS_MAX)
        topic.imported_ends[partition] = end = end + self.random.choice(_GAPS)
        self.log(f"{topic.name}/{partition} from {start} to {end}: {records}")
        path = f"/v1/topics/{topic.name}/messages?partition={partition}"
        body = import_body(expected_end, records, end, start)
        self.client.call("POST", path, content=body, headers=IMPORT, if_repeated=(412,))

    def make_writable(self, topic: Topic) -> None:
        """Promote a topic if it is a mirror."""
        if topic.imported_ends is not None:
            self.client.call("POST", f"/v1/topics/{topic.name}:promote")
            topic.imported_ends = None
            self.log(f"{topic.name} is promoted")

    def publish(
        self,
        topic: Topic,
        delay_s: float = 0,
        ttl_s: int = 0,
        reply_to: str | None = None,
        key: str | None = None,
    ) -> Message:
        self.make_writable(topic)
        payload = self.next_payload()
        key = key or self.random.choice("abcd" if topic.is_compacted else [*"abcd", None, None])
        options = {"Sprawl-Key": key, "Sprawl-Delay": delay_s, "Sprawl-TTL": ttl_s}
        options[f"Sprawl-Header-{REPLY_HEADER}"] = reply_to
        headers = {name: str(value) for name, value in options.items() if value}
        # A retry is deduplicated only within a partition.
        partition = self.random.randrange(topic.partition_count)
        request = {
            "content": payload,
            "headers": headers | {"Idempotency-Key": payload},
            "params": {} if key else {"partition": partition},
        }
        receipt = self.client.call("POST", f"{topic.path}/messages", **request)
        position = receipt["partition"], receipt["offset"]
        message = Message(receipt["id"], payload, topic, *position, key, delay_s, reply_to=reply_to)
        message.has_idempotency_key, message.is_placed_by_key = True, key is not None
        message.request = request
        if ttl_s:
            message.removable_by, message.expired_s = "ttl", time.time() + ttl_s
        self.model.publish(message)
        self.log(f"{message} to {topic.name} {headers}")
        if delay_s:
            self.resend(message)
        return message

    def publish_request(self, topic: Topic) -> Message:
        address = ReplyAddress(topic.name)
        message = self.publish(topic, reply_to=address.header)
        message.reply_secret = address.secret
        return message

    def resend(self, message: Message, invariant: str = "G6") -> None:
        """Repeat a publish, which must be a duplicate."""
        assert message.request is not None
        receipt = self.client.call("POST", f"{message.topic.path}/messages", **message.request)
        if receipt["id"] != message.id:
            raise Violation(f"the resend of {message} got the receipt {receipt}", invariant)

    def draft_transaction(self, prefix: str | None = None) -> list[dict[str, Any]]:
        """Return messages for several topics. With a ``prefix``, they must never be readable."""
        self.model.has_transactions = True
        topics = [self.choose(self.model.live_topics) for _ in range(self.random.randint(2, 6))]
        for topic in topics:
            self.make_writable(topic)
        return [
            {
                "topic": topic.name,
                "payload": self.next_payload(number, prefix or "m"),
                "key": self.random.choice("abcd" if topic.is_compacted else [*"abcd", None]),
            }
            for number, topic in enumerate(topics)
        ]

    def commit_transaction(self, *transactions: list[dict[str, Any]]) -> None:
        """Send each transaction twice, with its first payload as the key, and record the messages."""
        with self.scheduler.uninterrupted():
            self._commit_transactions(transactions)

    def _commit_transactions(self, transactions: Sequence[list[dict[str, Any]]]) -> None:
        stored: list[tuple[dict[str, Any], dict[str, Any]]] = []
        for drafts in transactions:
            body, headers = {"messages": drafts}, {"Idempotency-Key": drafts[0]["payload"]}
            first, second = (
                self.client.call("POST", "/v1/transactions", body, headers=headers)["results"]
                for _ in range(2)
            )
            if second != [receipt | {"duplicate": True} for receipt in first]:
                raise Violation(
                    f"a transaction got the receipts {first}, and its retry {second}", "G6"
                )
            stored += zip(drafts, first, strict=True)
        topics = {topic.name: topic for topic in self.model.live_topics}
        # Concurrent transactions may have been stored in any order.
        for draft, receipt in sorted(stored, key=lambda pair: pair[1]["offset"]):
            position = topics[draft["topic"]], receipt["partition"], receipt["offset"]
            message = Message(receipt["id"], draft["payload"], *position, draft["key"])
            message.is_placed_by_key = message.key is not None
            self.model.publish(message)
            self.log(f"{message} in a transaction: {draft} {receipt.get('duplicate', '')}")

    def observe(self) -> None:
        """Find out what the broker has decided where the model allows several results."""
        self.observe_removals()
        self.settle_removed()
        self.observe_elections()

    def observe_removals(self) -> None:
        """Find out which of the messages that may have been removed are gone."""
        for topic in self.model.live_topics:
            if not (removable := [one for one in topic.readable if one.removable_by]):
                continue
            read = {one["id"] for one in self.client.read_all(f"/v1/topics/{topic.name}/messages")}
            for message in removable:
                if message.id in read and not self.model.may_differ_between_replicas(message):
                    continue
                # A read of several partitions can miss one whose leader is changing.
                if self.client.request("GET", f"/v1/messages/{message.id}").is_client_error:
                    assert message.removable_by is not None
                    self.model.remove(message, message.removable_by)
                    self.log(f"{message.payload} is removed by {message.removed_by}")

    def settle_removed(self) -> None:
        """End the leases of removed messages, as a slow consumer would."""
        for subscription in self.model.subscriptions:
            for one in subscription.leased:
                if one.message.removed_by is not None and not one.is_copy:
                    self.settle(subscription, one, self.random.choice(VERBS))

    def pull(
        self, subscription: Subscription, count: int, *, pull_id: str = "", prefetches: bool = False
    ) -> list[Delivery]:
        """Lease up to ``count`` messages, each of which must be pending.

        Three of four pulls have an id even if the caller gives none.
        """
        if not pull_id and self.random.random() < 0.75:
            pull_id = f"{self.step_id}-{self.random.getrandbits(64):x}"
        headers = {"Pull-Id": pull_id} if pull_id else {}
        headers |= {"Prefetch": "true"} if prefetches else {}
        path = f"{subscription.path}:pull"
        with self.scheduler.uninterrupted():
            # A lost response would leave leases that the model does not know.
            self.deployment.await_kills()
            sent_s = time.time()
            response = self.client.call("POST", path, {"max": count}, headers=headers)
        subscription.has_unknown_leases |= self.client.was_retried
        is_unstarted = response.get("prefetched", False)
        if is_unstarted != prefetches:
            raise Violation(f"a pull with {headers} has prefetched={is_unstarted}")
        reasons = {gap["reason"] for gap in response.get("gaps", [])}
        if reasons - {"retention"} and not self.client.allows_gaps:
            raise Violation(f"{subscription.name} reports gaps: {response['gaps']}", "G3")
        is_durable = bool(pull_id)
        leased = [
            self.record_lease(subscription, found, is_durable=is_durable, is_unstarted=is_unstarted)
            for found in response["messages"]
        ]
        for one in leased:
            if not one.is_copy and sent_s > (one.message.expired_s or sent_s) + 1:
                raise Violation(f"{subscription.name} got the expired {one.message}", "G8")
        return leased

    def record_lease(
        self,
        subscription: Subscription,
        found: dict[str, Any],
        *,
        is_durable: bool,
        is_unstarted: bool = False,
    ) -> Delivery:
        """Check a delivered message against the model, and record its lease."""
        key = found.get("headers", {}).get("redrive-letter", found["payload"])
        self.log(f"{subscription.name} gets {found['payload']} ({found['id']}) #{found['attempt']}")
        delivery = subscription.deliveries.get(key)
        if delivery is None or delivery.message.payload != found["payload"]:
            raise Violation(f"{subscription.name} got an unknown message: {found}", "G2")
        if found.get("headers", {}).get(REPLY_HEADER) != delivery.message.reply_to:
            raise Violation(f"{subscription.name} got a wrong reply address: {found}", "G9")
        if delivery.state != "pending" or delivery.lease is not None:
            self.observe_elections()
        # A consumer may still get a value that compaction has replaced.
        is_replaced = delivery.state == "removed" and delivery.message.removed_by == "compaction"
        if is_replaced or subscription.may_repeat(delivery):
            delivery.state, delivery.next_attempt, delivery.last_error = "pending", None, None
            delivery.may_be_rewound = delivery.holds_delay = False
        if not delivery.is_active or delivery.is_postponed:
            raise Violation(f"{subscription.name} must not get {delivery}", "Q3")
        if self.model.is_valid(delivery.lease, time.time()):
            raise Violation(f"{subscription.name} got {delivery.message} while it was leased", "Q3")
        if (
            delivery.next_attempt not in {None, found["attempt"]}
            and not subscription.has_unknown_leases
        ):
            raise Violation(
                f"{subscription.name} got attempt {found['attempt']} of {delivery}", "Q1"
            )
        self._check_job(subscription, delivery, found)
        delivery.next_attempt = None
        if delivery.lease is not None:
            # That lease has expired, which is an error too.
            delivery.last_error = None
        delivery.holds_key = subscription.config["order"] == "key"
        until_s = datetime.fromisoformat(found["lease_until"]).timestamp()
        delivery.lease = Lease(
            found["ack_id"],
            found["id"],
            found["attempt"],
            until_s,
            None if is_durable else self.model.epoch,
            is_unstarted=is_unstarted,
            needs_confirmation=found.get("confirm_start", False),
        )
        return delivery

    def _check_job(
        self, subscription: Subscription, delivery: Delivery, found: dict[str, Any]
    ) -> None:
        """Check that a delivered job has its id, and that it is its key's turn."""
        message = delivery.message
        for earlier in subscription.predecessors(delivery):
            raise Violation(f"{subscription.name} got {message} before {earlier.message}", "G5")
        if (
            message.has_idempotency_key
            and not delivery.is_copy
            and found.get("original_idempotency_key") != message.payload
        ):
            raise Violation(f"{subscription.name} got {message} without its key: {found}", "Q5")
        for other in subscription.leased:
            if other is not delivery and other.holds_key and other.message.shares_key_with(message):
                self.observe_elections()
                if self.model.is_valid(other.lease, time.time()):
                    raise Violation(f"{subscription.name} got {delivery} beside {other}", "Q2")

    def settle(
        self, subscription: Subscription, delivery: Delivery, verb: Verb, **options: object
    ) -> None:
        """Ack, nack or term a leased message. That must succeed while the lease is valid.

        ``options`` are further fields of a nack.
        """
        lease = delivery.lease
        assert lease is not None
        if self.model.may_reappear(delivery.message):
            verb = "ack"
        reason = f"attempt {lease.attempt} failed in step {self.step}"
        body = {
            "ack_ids": [lease.ack_id],
            **({"reason": reason, **options} if verb == "nack" else {}),
        }
        (result,) = self.client.call("POST", f"{subscription.path}:{verb}", body)["results"]
        was_retried = self.client.was_retried
        self.log(f"{subscription.name}: {verb} {delivery.message.payload} is {result}")
        if result == "ok" or (was_retried and not self._is_pending(subscription, lease)):
            subscription.settle(delivery, verb)
            delivery.has_cause = True
            if verb == "nack" and result == "ok":
                delivery.next_attempt = lease.attempt + 1
                delivery.last_error = reason
            return
        delivery.last_error = None
        # The first attempt may have taken effect.
        delivery.message.has_failed |= was_retried and verb != "ack"
        self.observe_elections()
        is_removable = delivery.message.removable_by and not delivery.is_copy
        is_excused = was_retried or is_removable or not self.model.is_valid(lease, time.time())
        if result != "stale" or not is_excused:
            raise Violation(
                f"{verb} of {delivery.message} in {subscription.name} is {result}", "Q3"
            )
        subscription.release(delivery)

    def extend(self, subscription: Subscription, delivery: Delivery, **fields: Any) -> bool:
        """Extend a lease, which must succeed while it is valid. Return whether it did."""
        lease = delivery.lease
        assert lease is not None
        body = {"ack_ids": [lease.ack_id], **fields}
        (result,) = self.client.call("POST", f"{subscription.path}:extend", body)["results"]
        is_excused = self.client.was_retried or delivery.message.removable_by
        self.log(f"{subscription.name}: extend {delivery.message.payload} {fields} is {result}")
        if result == "ok":
            if fields.get("started"):
                delivery.lease = replace(lease, is_unstarted=False, needs_confirmation=False)
            return True
        self.observe_elections()
        if result != "stale" or (self.model.is_valid(lease, time.time()) and not is_excused):
            raise Violation(
                f"extend of {delivery.message} in {subscription.name} is {result}", "Q3"
            )
        subscription.release(delivery)
        return False

    def expire(self, subscription: Subscription, delivery: Delivery) -> None:
        """Let a lease time out. That uses an attempt unless the lease is unstarted."""
        lease = delivery.lease
        assert lease is not None
        if self.extend(subscription, delivery, lease_s=0.1):
            self.sleep(0.1)
            subscription.release(delivery)
            delivery.next_attempt = lease.attempt + (not lease.is_unstarted)
            if not lease.is_unstarted:
                delivery.last_error = None

    def drain(self, subscription: Subscription) -> None:
        """Acknowledge everything that is due. Every pending message must arrive."""
        epoch = self.model.epoch

        def is_drained() -> bool:
            self.observe_removals()
            self.settle_removed()
            while leased := [
                one
                for one in (*self.pull(subscription, 100), *subscription.leased)
                if one.is_active
            ]:
                for one in dict.fromkeys(leased):
                    self.settle(subscription, one, "ack")
            return all(one.is_postponed for one in subscription.active)

        what = f"{subscription.name} delivers its pending messages"
        try:
            self.wait_until(what, is_drained, subscription.config["lease_s"] + 60, "G1")
        except Violation:
            for one in subscription.active:
                path = f"{subscription.path}/messages/{one.message.id}"
                self.log(f"{one.message} is pending: {self.client.request('GET', path).text}")
            raise
        if self.model.live_topics == self.model.topics and self.model.epoch == epoch:
            subscription.finish_replay()

    def _is_pending(self, subscription: Subscription, lease: Lease) -> bool:
        path = f"{subscription.path}/messages/{lease.message_id}"
        return self.client.request("GET", path).json().get("state") in PENDING_STATES

    def observe_elections(self) -> None:
        self.model.observe_slot_epoch(self.client.epoch())
