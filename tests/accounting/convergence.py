"""Wait until what a user sees agrees with its model."""

import time
from collections.abc import Callable, Iterable

from tests.accounting import checks, kafka_view, listings
from tests.accounting.context import Context
from tests.accounting.model import Message, Model, Violation
from tests.accounting.snapshot import Snapshot, take_snapshot

CONVERGENCE_S = 60
# Explaining costs the most, so a check covers only the changed messages and this many others.
_SAMPLE_COUNT = 3


def converge(find_violations: Callable[[], Iterable[Violation]]) -> None:
    """Repeat a check until it finds nothing, because counters and replicas may lag."""
    deadline_s, pause_s = time.monotonic() + CONVERGENCE_S, 0.05
    while violations := list(find_violations()):
        if time.monotonic() > deadline_s:
            first, *others = violations
            raise Violation("\n".join([first.detail, *map(str, others)]), first.invariant)
        time.sleep(pause_s)
        pause_s = min(pause_s * 2, 3)


class Checker:
    """Compares the model of one user with the broker."""

    def __init__(self) -> None:
        self._explained: dict[Message, object] = {}
        self._snapshot: Snapshot | None = None

    def check(self, context: Context) -> None:
        messages = context.model.messages
        sample = context.random.sample(messages, min(_SAMPLE_COUNT, len(messages)))
        try:
            converge(lambda: self._find_violations(context, sample))
        except Violation:
            for stats in self._snapshot.stats.values() if self._snapshot else ():
                context.log(str(stats))
            raise

    def _find_violations(self, context: Context, sample: list[Message]) -> list[Violation]:
        client, model = context.client, context.model
        context.observe()
        states = {message: _summary(model, message) for message in model.messages}
        explained = [
            one
            for one, state in states.items()
            if self._explained.get(one) != state or one in sample
        ]
        self._snapshot = snapshot = take_snapshot(client, model, explained)
        for violation in checks.check_removed_data(model, snapshot):
            raise violation
        violations = checks.differences(model, snapshot)
        if client.token:
            violations += checks.check_isolation(context.user.name, snapshot)
        if not model.is_restored:
            violations += kafka_view.differences(context.deployment, model)
        violations += kafka_view.group_differences(client, model)
        violations += listings.differences(client, model)
        if not violations:
            self._explained = states
            _adopt(model, snapshot)
        return violations


def _summary(model: Model, message: Message) -> object:
    """Return a value that changes whenever the explanation of a message should."""
    states: list[object] = [message.removed_by, message.topic.is_deleted]
    for subscription in model.subscriptions:
        deliveries = subscription.deliveries.values()
        states += [
            (one.state, one.lease, one.is_promoted) for one in deliveries if one.message is message
        ]
        states += [one.state for one in subscription.dead_letters if one.message is message]
    return states


def _adopt(model: Model, snapshot: Snapshot) -> None:
    """Record what only the broker can know: timestamps, dead letter ids and the exact ``lost``."""
    for topic in model.live_topics:
        records = {found["id"]: found for found in snapshot.reads[topic.id]}
        for message in topic.messages:
            message.record = message.record or records.get(message.id)
    for subscription in model.subscriptions:
        known = {letter.id for letter in subscription.dead_letters}
        for found in snapshot.dead_letters[subscription.name]:
            if found["id"] not in known:
                unnamed = (one for one in subscription.listed if one.id is None)
                letter = next(one for one in unnamed if one.message.payload == found["payload"])
                letter.id = found["id"]
        stats = snapshot.stats[subscription.name]
        is_final = "backlog" not in stats["estimated"] and model.live_topics == model.topics
        subscription.lost.observe(stats["lost"], is_final=is_final)
