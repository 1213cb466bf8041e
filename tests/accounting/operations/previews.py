"""Send dry runs of destructive requests, and compare their effects with the model."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from tests.accounting import visible_state
from tests.accounting.announced import Effect
from tests.accounting.context import Context, NotApplicable
from tests.accounting.convergence import converge
from tests.accounting.model import Delivery, Message, Subscription, Topic, Violation
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.operations.retention import await_removal


@dataclass(frozen=True)
class _Change:
    """A request, and the pending messages that each subscription would never get after it."""

    method: str
    path: str
    body: object = None
    losses: dict[Subscription, list[Delivery]] = field(default_factory=dict)


@operation(3, Uses.USER | Uses.CONVERGED, in_rollback_test=False)
def preview_changes(context: Context) -> None:
    """Preview some changes. The next check finds any that was applied."""
    changes = context.choose_some(list(_possible_changes(context)))[:4]
    with context.scheduler.uninterrupted():
        context.deployment.await_kills()
        before = visible_state.read_visible_state(context.client, context.model)
        for change in changes:
            _check_effects(context, change, _preview(context, change))
        converge(
            lambda: visible_state.differences(
                before, visible_state.read_visible_state(context.client, context.model), "preview"
            )
        )


@operation(1, Uses.USER | Uses.CLUSTER | Uses.CONVERGED, in_rollback_test=False)
def seek_after_preview(context: Context) -> None:
    """Skip a backlog. The request must report what its dry run has predicted."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    change = _seek_to_latest(subscription)
    predicted = _preview(context, change)
    actual = context.admin.call(change.method, change.path, change.body)["effects"]
    context.log(f"{subscription.name}: {actual}")
    is_certain = _is_exact(context, subscription) and not context.admin.was_retried
    if is_certain and actual != predicted and not any(map(_is_estimate, actual + predicted)):
        raise Violation(f"a seek reported {actual}, and its dry run {predicted}", "preview")
    for one in subscription.deliveries.values():
        subscription.seek(one, is_skipped=True)


@operation(2, Uses.USER | Uses.CLUSTER | Uses.CONVERGED, in_rollback_test=False)
def confirm_outdated_preview(context: Context) -> None:
    """Publish between a preview and its confirmation. The next check finds any new message that is lost."""
    model = context.model
    subscription, topic = context.choose(
        [(one, it) for one in model.subscriptions for it in model.live_topics if one.reads(it)]
    )
    context.make_writable(topic)
    change = context.choose(
        [_Change("POST", f"{topic.path}:purge", {}), _Change("DELETE", subscription.path)]
    )
    found = context.admin.call(change.method, f"{change.path}?dry_run=true", change.body)
    if any(map(_is_estimate, found["effects"])) or not _is_exact(context, subscription):
        raise NotApplicable
    previewed, active_count = list(topic.readable), len(subscription.active)
    for _ in range(context.random.randint(1, 3)):
        context.publish(topic)
    has_grown = len(subscription.active) > active_count and _is_exact(context, subscription)
    if change.method == "DELETE" and not has_grown:
        return
    query = {"confirm": found["confirmation"]}
    response = context.admin.request(change.method, change.path, params=query, json=change.body)
    context.log(f"{change.method} {change.path}: {response.status_code}")
    if response.is_success and change.method == "POST":
        # `request` records no effects, so the removal would count against an earlier change.
        context.announcements.record(
            f"POST {change.path} {change.body}",
            response.json()["effects"],
            context.models,
            is_complete=not context.admin.was_retried,
        )
        for message in previewed:
            message.removable_by = "purge"
        await_removal(context, previewed)
    elif response.is_success or response.json()["code"] != "preview_outdated":
        detail = f"{change.path} was confirmed for {found['effects']}, and got {response.text}"
        raise Violation(detail, "preview")


def _possible_changes(context: Context) -> Iterator[_Change]:
    for topic in context.model.live_topics:
        everything = _losses(context, topic, lambda _: True)
        yield _Change("DELETE", topic.path, None, everything)
        yield _Change("POST", f"{topic.path}:purge", {}, everything)
        if not topic.is_compacted:
            yield _lower_count(context, topic)
        if topic.group_offsets:
            yield _Change("DELETE", topic.group_path)
            yield _Change("POST", f"{topic.group_path}/offsets:reset", {"to": "latest"})
    for subscription in context.model.subscriptions:
        yield _seek_to_latest(subscription)
        yield _Change("POST", f"{subscription.path}:seek", {"from": "earliest"}, {subscription: []})
        yield _Change("DELETE", subscription.path, None, {subscription: subscription.active})
        yield _Change("POST", f"{subscription.path}:purge-dead-letters", {})
    if context.user.token:
        yield _Change("DELETE", context.user.path)
        yield _Change("PATCH", context.user.path, {"read": []})


def _seek_to_latest(subscription: Subscription) -> _Change:
    losses = {subscription: subscription.active}
    return _Change("POST", f"{subscription.path}:seek", {"from": "latest"}, losses)


def _lower_count(context: Context, topic: Topic) -> _Change:
    losses = _losses(context, topic, lambda one: any(it.follows(one) for it in topic.readable))
    # A hold, a pending delay or a failure suspends the limit.
    is_held = any(one.config.get("hold_retention") for one in losses)
    is_delayed = any(one.delay_s or one.has_failed for one in topic.readable)
    body = {"retention": {"count": 1}}
    return _Change("PUT", topic.path, body, {} if is_held or is_delayed else losses)


def _losses(
    context: Context, topic: Topic, is_removed: Callable[[Message], bool]
) -> dict[Subscription, list[Delivery]]:
    return {
        subscription: [
            one
            for one in subscription.active
            if one.message.topic is topic and not one.is_copy and is_removed(one.message)
        ]
        for subscription in context.model.subscriptions
        if subscription.reads(topic)
    }


def _preview(context: Context, change: _Change) -> list[Effect]:
    found = context.admin.call(change.method, f"{change.path}?dry_run=true", change.body)
    context.log(f"{change.method} {change.path} {change.body}: {found['effects']}")
    if not found["dry_run"]:
        raise Violation(f"the dry run of {change.method} {change.path} got {found}", "preview")
    return found["effects"]


def _check_effects(context: Context, change: _Change, effects: list[Effect]) -> None:
    """Check that no loss is omitted or understated, and that a count without a qualifier is exact."""
    if any(one["kind"] == "unknown" for one in effects):
        return
    kind = "delete" if change.path.startswith("/v1/topics/") else "skip"
    for subscription, lost in change.losses.items():
        if not _is_exact(context, subscription):
            continue
        named = [one for one in effects if one["name"] == subscription.name and one["kind"] == kind]
        count = sum(one["messages"] or 0 for one in named)
        if count < len(lost) or (count > len(lost) and not any(map(_is_estimate, named))):
            detail = f"{subscription.name} would lose {[one.message.payload for one in lost]}"
            raise Violation(f"{detail}, but {change.path} predicts {effects}", "preview")


def _is_exact(context: Context, subscription: Subscription) -> bool:
    """Return whether the model knows the subscription's backlog exactly."""
    return not any(
        subscription.may_repeat(one)
        or context.model.may_reappear(one.message)
        or (one.is_active and (one.message.removable_by or subscription.may_be_uncounted(one)))
        for one in subscription.deliveries.values()
    )


def _is_estimate(effect: Effect) -> bool:
    return effect["kind"] == "unknown" or "up to" in effect["text"]
