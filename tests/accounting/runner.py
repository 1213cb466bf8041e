"""Run groups of operations against nodes, and check every message after each group."""

import random
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from pathlib import Path

from sprawl.security.rules import generate_token
from tests.accounting import visible_state
from tests.accounting.context import Context, NotApplicable
from tests.accounting.convergence import Checker, converge
from tests.accounting.deployment import Deployment
from tests.accounting.model import Model, Subscription, Violation
from tests.accounting.operations.jobs import receive_replies
from tests.accounting.operations.registry import ENTRIES, Entry, Operation, Uses, entry_of
from tests.accounting.operations.rights import change_user
from tests.accounting.plan import Plan, Step
from tests.accounting.scheduler import Task
from tests.accounting.visible_state import VisibleState, read_visible_state
from tests.support.nodes.cluster import Nodes
from tests.support.security.users import Admin

_SCHEDULE_PATH = "/v1/schedules/tick"


def run(
    nodes: Nodes,
    count: int,
    bucket: Path | None,
    seed: int,
    steps: Iterable[Operation],
    program: str | None = None,
    *,
    admin: Admin | None = None,
) -> None:
    """Start ``count`` nodes and run the operations one at a time, with the default settings.

    Raises AssertionError with the seed and all steps so far.
    """
    with closing(Deployment(nodes, count, bucket, seed, program, admin=admin)) as deployment:
        model = Model(is_cluster=deployment.is_cluster, has_bucket=bucket is not None)
        context = Context(deployment, random.Random(seed), model)
        with _report_failure(context, f"seed {seed} on {count} node(s)"):
            Runner(context).run(steps)


def run_plan(plan: Plan, nodes: Nodes, directory: Path) -> None:
    """Start the nodes of a plan and run its steps.

    Raises AssertionError with the seed and all steps so far. Its cause is usually a Violation.
    """
    bucket = directory / "bucket" if plan.has_bucket else None
    admin = Admin(directory) if plan.has_users else None
    deployment = Deployment(
        nodes, plan.node_count, bucket, plan.seed, admin=admin, settings=plan.settings
    )
    with closing(deployment):
        shared = Context(deployment, random.Random(plan.seed), Model())
        contexts = [
            replace(
                shared,
                user=user,
                model=Model(is_cluster=deployment.is_cluster, has_bucket=plan.has_bucket),
                neighbors=[],
            )
            for user in plan.draw_users()
        ]
        for context in contexts:
            context.neighbors += [one for one in contexts if one is not context]
        with _report_failure(shared, repr(replace(plan, steps=()))):
            Runner(*contexts).run_steps(plan.steps, creates_users=plan.has_users)


@contextmanager
def _report_failure(context: Context, title: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        history = (f"{at:4}  {step}" for at, step in enumerate(context.steps))
        raise AssertionError("\n".join([*history, f"{title} failed: {error}"])) from error


@dataclass(frozen=True)
class _Call:
    """An operation, and the context that it runs in."""

    entry: Entry
    user: int
    random: random.Random

    @property
    def changes_user(self) -> bool:
        return bool(self.entry.uses & Uses.USER)

    @property
    def locks(self) -> frozenset[str]:
        uses = self.entry.uses
        shared = [f"{one.name}" for one in uses & Uses.CLUSTER]
        return frozenset(shared + [f"{one.name} {self.user}" for one in uses & Uses.USER])

    def may_join(self, group: Sequence[_Call]) -> bool:
        if any(one.entry.uses & Uses.ALONE for one in (self, *group)):
            return False
        is_changed = any(one.user == self.user and one.changes_user for one in group)
        return not (is_changed and self.entry.uses & Uses.CONVERGED)


class Runner:
    """Alternates groups of operations and checks. It has one context for each user."""

    def __init__(self, *contexts: Context) -> None:
        self._contexts = contexts
        self._checkers = [Checker() for _ in contexts]
        self._visible_states: dict[int, VisibleState] = {}

    def run(self, operations: Iterable[Operation]) -> None:
        """Run operations one at a time, for the first user."""
        self._run_for_all(set_up)
        for operation in operations:
            self._run_group([_Call(entry_of(operation), 0, self._contexts[0].random)])
        self._finish()

    def run_steps(self, steps: Iterable[Step], *, creates_users: bool) -> None:
        self._run_for_all(*[create_user] * creates_users, set_up)
        group: list[_Call] = []
        for step in steps:
            call = _Call(ENTRIES[step.operation], step.user, random.Random(step.seed))
            if group and not (step.overlaps and call.may_join(group)):
                self._run_group(group)
                group = []
            group.append(call)
        self._run_group(group)
        self._finish()

    def _finish(self) -> None:
        self._checkers = [Checker() for _ in self._contexts]
        self._run_for_all(restore_everything)
        self._run_for_all(drain_everything)
        self._apply(_Call(Entry(check_schedule), 0, self._contexts[0].random), [])

    def _run_for_all(self, *operations: Operation) -> None:
        users = list(enumerate(self._contexts))
        self._run_group(
            [_Call(Entry(one), at, user.random) for at, user in users for one in operations]
        )

    def _run_group(self, calls: Sequence[_Call]) -> None:
        """Run overlapping operations, and check every user that they may have affected."""
        if not calls:
            return
        users = range(len(self._contexts))
        before = {
            user: self._visible_states.get(user) or self._read_visible_state(user)
            for user in users
            if not any(call.user == user and call.changes_user for call in calls)
        }
        applied: list[_Call] = []
        tasks = [
            Task(partial(self._apply, call, applied, len(calls) > 1), call.locks) for call in calls
        ]
        self._contexts[0].scheduler.run(tasks, calls[0].random)
        self._visible_states = dict(before)
        affects_all = any(call.entry.uses & Uses.CLUSTER for call in applied)
        for user in users if applied else ():
            if affects_all:
                receive_replies(self._contexts[user])
            if affects_all or user not in before:
                self._checkers[user].check(replace(self._contexts[user], random=calls[0].random))
            if user in before:
                invariant = "state" if affects_all else "isolation"
                converge(partial(self._compare_visible_state, user, before[user], invariant))

    def _apply(self, call: _Call, applied: list[_Call], is_overlapped: bool = False) -> None:
        base, name = self._contexts[call.user], call.entry.function.__name__
        context = replace(base, random=call.random, step=len(base.steps))
        now = time.strftime("%T", time.gmtime())
        context.steps.append(f"{'| ' * is_overlapped}{name} {base.user.name} at {now}")
        try:
            call.entry.function(context)
        except NotApplicable:
            context.steps[context.step] += ": not applicable"
            return
        context.announcements.check()
        applied.append(call)
        if is_overlapped and call.entry.uses & Uses.CONSUMER:
            context.observe()

    def _read_visible_state(self, user: int) -> VisibleState:
        context = self._contexts[user]
        return read_visible_state(context.client, context.model)

    def _compare_visible_state(
        self, user: int, before: VisibleState, invariant: str
    ) -> Iterator[Violation]:
        self._visible_states[user] = after = self._read_visible_state(user)
        return visible_state.differences(before, after, invariant)


def create_user(context: Context) -> None:
    user, token = context.user, generate_token()
    body = {"name": user.name, "token": token, "quotas": user.quotas, **user.rights}
    change_user(context, "POST", "/v1/users", body, if_repeated=(409,))
    user.token = token


def set_up(context: Context) -> None:
    for name in context.user.topics:
        context.create_topic(name)
    for name, options in context.user.subscriptions.items():
        subscription = Subscription(name, {"retry": [0], "lease_s": 60, **options})
        context.client.call("PUT", subscription.path, subscription.config)
        context.model.subscriptions.append(subscription)
        context.log(f"{name}: {subscription.config}")
    schedule = {"topic": "ticks", "every_s": _tick_s(context), "missed": "all"}
    context.admin.call("PUT", "/v1/topics/ticks", {})
    context.admin.call("PUT", _SCHEDULE_PATH, schedule)
    for topic in context.model.topics * 5:
        context.publish(topic)


def _tick_s(context: Context) -> int:
    return 5 if context.deployment.is_simulated else 1


def restore_everything(context: Context) -> None:
    if context.deployment.stopped:
        context.deployment.start_stopped()
        context.record_handover()
    for topic in context.model.topics:
        if topic.is_deleted:
            context.undelete_topic(topic)


def drain_everything(context: Context) -> None:
    receive_replies(context)
    for subscription in context.model.subscriptions:
        context.drain(subscription)


def check_schedule(context: Context) -> None:
    """Check that the schedule has published one message for every interval of the run."""
    deployment, tick_s = context.deployment, _tick_s(context)
    now = time.strftime("%FT%TZ", time.gmtime(time.time() - tick_s + 1))
    context.wait_until(
        "the schedule catches up",
        lambda: (deployment.call("GET", _SCHEDULE_PATH)["last_at"] or "") >= now,
        invariant="G15",
    )
    published = deployment.call("GET", _SCHEDULE_PATH)["published"]
    deployment.call("DELETE", _SCHEDULE_PATH, if_repeated=(404,))
    messages = context.admin.read_all("/v1/topics/ticks/messages")
    times = [datetime.fromisoformat(one["headers"]["schedule-time"]) for one in messages]
    seconds = [(one - times[0]).total_seconds() for one in times]
    if seconds != [tick_s * at for at in range(max(published, len(seconds)))]:
        raise Violation(
            f"the schedule counts {published} messages, and published at {seconds}", "G15"
        )
