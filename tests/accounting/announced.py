"""Check that the response to every change has announced what the model then loses or repeats."""

import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from tests.accounting.model import Delivery, Message, Model, Subscription, Topic, Violation

Effect = dict[str, Any]

_CAUSES = {"retention", "purge", "compaction"}


def announced_count(effects: Iterable[Effect], name: str, *kinds: str) -> int:
    """Sum the figures that concern a resource, or that hide their resource's name."""
    found = (one for one in effects if one["kind"] in kinds and one["name"] in {name, None})
    return sum(one["messages"] or 0 for one in found)


@dataclass
class _Removals:
    """The messages of a topic at the time of a change, whose removal can take until a later step."""

    request: str
    topic: Topic
    effects: list[Effect]
    stored: list[Message]
    unread: dict[str, list[Message]]
    ageing: set[Message] = field(default_factory=set)
    """Messages that reach a new age limit later. A preview reports only the unread ones."""

    def check(self) -> None:
        deletions = [one for one in self.effects if one["kind"] == "delete"]
        if all(one["messages"] is not None for one in deletions):
            stored = [one for one in self.stored if one not in self.ageing]
            self._require(stored, sum(one["messages"] for one in deletions), self.topic.name)
        for name, messages in self.unread.items():
            self._require(messages, announced_count(deletions, name, "delete"), name)

    def _require(self, messages: list[Message], count: int, name: str) -> None:
        if len(lost := [one.payload for one in messages if one.removed_by in _CAUSES]) > count:
            detail = f"{name} has lost {lost}, but {self.request} reported {self.effects}"
            raise Violation(detail, "preview")


@dataclass
class Announcements:
    """The changes of a run. A client calls ``check_progress`` before each request, and ``record`` after it."""

    _removals: list[_Removals] = field(default_factory=list)
    _pending_checks: list[Callable[[], None]] = field(default_factory=list)

    def record(
        self, request: str, effects: list[Effect], models: list[Model], *, is_complete: bool
    ) -> None:
        """Remember a change that the model does not have yet. A repeated request is not complete."""
        self.check()
        is_complete &= all(one["kind"] != "unknown" for one in effects)
        for model in models:
            for topic in model.live_topics:
                if request.partition("?")[0].split()[1] in {topic.path, f"{topic.path}:purge"}:
                    self._record_removals(request, effects if is_complete else None, model, topic)
            for subscription in model.subscriptions if is_complete else ():
                self._pending_checks.append(_watch_progress(request, effects, model, subscription))

    def check_progress(self) -> None:
        """Raise Violation if the last change has skipped or repeated more than it announced."""
        while self._pending_checks:
            self._pending_checks.pop()()

    def check(self) -> None:
        """Like ``check_progress``, and also for the messages that any change has removed so far."""
        self.check_progress()
        for one in self._removals:
            one.check()

    def _record_removals(
        self, request: str, effects: list[Effect] | None, model: Model, topic: Topic
    ) -> None:
        """Attribute each later removal to the last change that has announced one, if there is any."""
        earlier = [one for one in self._removals if one.topic is topic]
        attributed = {message for one in earlier for message in one.stored}
        if effects is None or any(one["kind"] == "delete" for one in effects):
            self._removals = [one for one in self._removals if one.topic is not topic]
            # Cleaning removes these at any later time.
            attributed = {
                it for it in attributed if it.is_released or it.removable_by == "compaction"
            }
        stored = [one for one in topic.readable if one not in attributed]
        unread = {
            one.name: [it for it in stored if one.deliveries[it.payload].state == "pending"]
            for one in model.subscriptions
            if one.reads(topic)
        }
        unknown = [{"kind": "delete", "name": None, "messages": len(topic.messages)}]
        # The messages that cleaning may still remove stay attributed, without a limit.
        self._removals.append(_Removals(request, topic, unknown, [*attributed], {}))
        age = re.search(r"'age_s': (\d+)", request)
        ageing = {one for one in stored if age and time.time() - one.published_s <= int(age[1]) + 1}
        reported = unknown if effects is None else effects
        self._removals.append(_Removals(request, topic, reported, stored, unread, ageing))


def _watch_progress(
    request: str, effects: list[Effect], model: Model, subscription: Subscription
) -> Callable[[], None]:
    """Return a check of the deliveries that have changed once the model has applied a request."""
    certain = [
        one
        for one in subscription.deliveries.values()
        if not (one.message.removable_by or one.message.removed_by or one.message.topic.is_deleted)
        and not subscription.may_repeat(one)
    ]
    pending = [one for one in certain if one.state == "pending"]
    settled = [one for one in certain if one.state != "pending"]
    retried = [one for one in pending if one.lease is None and (one.next_attempt or 1) > 1]
    leased = [one for one in pending if model.is_valid(one.lease, time.time())]

    def require(changed: list[Delivery], verb: str, count: int) -> None:
        if len(changed) > count:
            payloads = [one.message.payload for one in changed]
            detail = f"{subscription.name} {verb} {payloads}, but {request} reported {effects}"
            raise Violation(detail, "preview")

    def count(kind: str, noun: str = "") -> int:
        named = (one for one in effects if noun in one["text"])
        return announced_count(named, subscription.name, kind)

    def check() -> None:
        kept = set(subscription.deliveries.values()) if subscription in model.subscriptions else ()
        skipped = [one for one in pending if one not in kept or one.state != "pending"]
        require(skipped, "skips", count("skip"))
        require(
            [one for one in settled if one.state == "pending"],
            "repeats",
            count("redeliver", "earlier"),
        )
        if ":seek" in request:
            reset = [one for one in retried if one.state == "pending" and one.next_attempt is None]
            require(reset, "resets the attempts of", count("redeliver", "attempt 1"))
            ended = [one for one in leased if one.lease is None]
            require(ended, "ends the leases of", count("stop", " lease"))

    return check
