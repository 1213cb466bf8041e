"""Run seeded operations against real nodes, and check every message after each one."""

import random
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from datetime import datetime
from itertools import islice
from pathlib import Path

from tests.accounting import checks, kafka_view, listings
from tests.accounting.context import TOPIC_CONFIGS, Context, NotApplicable
from tests.accounting.deployment import Deployment
from tests.accounting.model import Message, Model, Subscription, Violation
from tests.accounting.operations import OPERATIONS, Operation
from tests.accounting.snapshot import Snapshot, take_snapshot
from tests.support.nodes.cluster import Nodes
from tests.support.security.users import Admin

CONVERGENCE_S = 60
# Explaining costs the most, so a step covers only the changed messages and this many others.
_SAMPLE_COUNT = 3

_SCHEDULE_PATH = "/v1/schedules/tick"
_SUBSCRIPTIONS = {
    "ordered": {"topics": ["jobs", "state"], "order": "key", "max_attempts": 2},
    "unordered": {"topics": ["jobs"], "order": "none", "max_attempts": 0},
    "fair": {
        "topics": ["jobs", "state"],
        "order": "none",
        "max_attempts": 3,
        "fair": True,
        "max_in_flight_per_key": 2,
    },
}


def run(
    nodes: Nodes,
    count: int,
    bucket: Path | None,
    seed: int,
    steps: int | Iterable[Operation],
    program: str | None = None,
    *,
    admin: Admin | None = None,
) -> None:
    """Start ``count`` nodes and run that many random steps, or the given operations.

    Raises AssertionError with the seed and all steps so far.
    """
    with closing(Deployment(nodes, count, bucket, seed, program, admin=admin)) as deployment:
        model = Model(is_cluster=deployment.is_cluster, has_bucket=bucket is not None)
        runner = Runner(Context(deployment, random.Random(seed), model))
        try:
            runner.run(steps)
        except Exception as error:
            history = (f"{at:4}  {step}" for at, step in enumerate(runner.context.steps))
            report = "\n".join([*history, f"seed {seed} on {count} node(s) failed: {error}"])
            raise AssertionError(report) from error


class Runner:
    """Alternates operations and checks."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._explained: dict[Message, object] = {}

    def run(self, steps: int | Iterable[Operation]) -> None:
        self._step(set_up)
        if isinstance(steps, int):
            applied = filter(self._step, self._random_operations())
            assert len(list(islice(applied, steps))) == steps
        else:
            for operation in steps:
                self._step(operation)
        self._explained.clear()
        self._step(restore_everything)
        self._step(drain_everything)
        self._step(check_schedule)

    def _random_operations(self) -> Iterator[Operation]:
        while True:
            yield from self.context.random.choices(list(OPERATIONS), list(OPERATIONS.values()))

    def _step(self, operation: Operation) -> bool:
        """Apply an operation and check the result. Return False if it was not applicable."""
        context = self.context
        context.steps.append(f"{operation.__name__} at {time.strftime('%T', time.gmtime())}")
        try:
            operation(context)
        except NotApplicable:
            context.steps.pop()
            return False
        self._check()
        return True

    def _check(self) -> None:
        context, model = self.context, self.context.model
        sample = context.random.sample(model.messages, min(_SAMPLE_COUNT, len(model.messages)))
        for message in () if context.has_job_state else model.messages:
            message.predates_job_state = True
        deadline_s = time.monotonic() + CONVERGENCE_S
        pause_s = 0.05
        while True:
            context.observe_cancellations()
            context.observe_removals()
            context.settle_removed()
            model.observe_slot_epoch(context.deployment.epoch())
            states = {message: _summary(model, message) for message in model.messages}
            changed = [one for one, state in states.items() if self._explained.get(one) != state]
            snapshot = take_snapshot(context.deployment, model, {*changed, *sample})
            if problems := list(checks.check_removed_data(model, snapshot)):
                raise Violation("\n".join(problems))
            problems = checks.differences(model, snapshot)
            problems += kafka_view.differences(context.deployment, model)
            problems += listings.differences(context.deployment, model)
            if not problems:
                self._explained = states
                _adopt(model, snapshot)
                return
            if time.monotonic() > deadline_s:
                raise Violation("\n".join([*problems, *map(str, snapshot.stats.values())]))
            time.sleep(pause_s)
            pause_s = min(pause_s * 2, 3)


def set_up(context: Context) -> None:
    for name in TOPIC_CONFIGS:
        context.create_topic(name)
    for name, options in _SUBSCRIPTIONS.items():
        config = {**options, "retry": [0], "lease_s": 60}
        subscription = Subscription(name, config)
        context.deployment.call("PUT", subscription.path, config)
        context.model.subscriptions.append(subscription)
    schedule = {"topic": "ticks", "every_s": 1, "missed": "all"}
    context.deployment.call("PUT", _SCHEDULE_PATH, schedule)
    for topic in context.model.topics * 5:
        context.publish(topic)


def restore_everything(context: Context) -> None:
    if context.deployment.stopped:
        context.deployment.start_stopped()
        context.model.reload()
    for topic in context.model.topics:
        if topic.is_deleted:
            context.undelete_topic(topic)


def drain_everything(context: Context) -> None:
    for subscription in context.model.subscriptions:
        context.drain(subscription)


def check_schedule(context: Context) -> None:
    """Check that the schedule has published one message for every second of the run."""
    deployment, now = context.deployment, time.strftime("%FT%TZ", time.gmtime())
    context.wait_until(
        "the schedule catches up",
        lambda: (deployment.call("GET", _SCHEDULE_PATH)["last_at"] or "") >= now,
    )
    published = deployment.call("GET", _SCHEDULE_PATH)["published"]
    deployment.call("DELETE", _SCHEDULE_PATH, if_repeated=(404,))
    messages = deployment.read_all("/v1/topics/ticks/messages")
    times = [datetime.fromisoformat(one["headers"]["schedule-time"]) for one in messages]
    seconds = [(one - times[0]).total_seconds() for one in times]
    if seconds != list(range(max(published, len(seconds)))):
        raise Violation(f"the schedule counts {published} messages, and published at {seconds}")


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
    """Record what only the broker can know: the ids of dead letters, and the exact ``lost``."""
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
