"""Create, edit, move and delete subscriptions."""

from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Subscription, Violation
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.users import draw_subscription

_SUBSCRIPTIONS_MAX = 4


@operation(1.5, Uses.CONSUMER)
def seek(context: Context, subscription: Subscription | None = None) -> None:
    subscription = subscription or context.choose(context.model.subscriptions)
    start = context.choose(["earliest", "earliest", "latest"])
    context.manager_of(subscription).call("POST", f"{subscription.path}:seek", {"from": start})
    context.log(f"{subscription.name} to {start}")
    for one in subscription.deliveries.values():
        if start == "latest" or not one.is_copy:
            subscription.seek(one, is_skipped=start == "latest")


@operation(1, Uses.CONSUMER)
def seek_partition(context: Context) -> None:
    subscription = context.choose(context.model.subscriptions)
    topic = context.choose([one for one in context.model.live_topics if subscription.reads(one)])
    target = context.choose(topic.readable)
    offset = {"topic": topic.name, "partition": target.partition, "offset": target.offset}
    context.manager_of(subscription).call(
        "POST", f"{subscription.path}:seek", {"offsets": [offset]}
    )
    context.log(f"{subscription.name} to {target}")
    for message in topic.messages:
        delivery = subscription.deliveries[message.payload]
        # It does not recall the messages that other partitions have released.
        delivery.is_ordered &= not topic.has_grown
        if message.partition == target.partition:
            subscription.seek(delivery, is_skipped=target.follows(message))


@operation(2, Uses.CONSUMER)
def edit(context: Context, subscription: Subscription | None = None) -> None:
    subscription = subscription or context.choose(context.model.subscriptions)
    name, values = context.choose(
        [
            ("order", ["key", "none"]),
            ("max_in_flight", [3, 1_000]),
            ("max_rate", [0, 1_000]),
            ("fair", [False, True]),
            ("max_in_flight_per_key", [0, 1, 2]),
            ("max_rate_per_key", [0, 20, 1_000]),
            ("retry", [[0], [0.3]]),
            ("hold_retention", [False, True]),
            ("dead_letter", [f"{subscription.name}.dead", context.user.qualify("shared.dead")]),
        ]
    )
    value = context.choose([one for one in values if one != subscription.config.get(name)])
    changes = {name: value}
    # A limit per key requires fair delivery without key order.
    if name == "max_in_flight_per_key" and value:
        changes |= {"fair": True, "order": "none"}
    elif name in {"fair", "order"}:
        changes["max_in_flight_per_key"] = 0
    if name == "max_rate_per_key" and value:
        changes["fair"] = True
    elif name == "fair" and subscription.config.get("max_rate_per_key"):
        changes["max_rate_per_key"] = 0
    _replace_config(context, subscription, changes)
    if subscription.config["order"] != "key":
        for one in subscription.deliveries.values():
            one.holds_key = one.is_ordered = False


def _replace_config(
    context: Context, subscription: Subscription, changes: dict[str, object]
) -> None:
    client = context.admin if "hold_retention" in changes else context.manager_of(subscription)
    client.call("PUT", f"{subscription.path}?replace=true", subscription.config | changes)
    subscription.config |= changes
    context.log(f"{subscription.name}: {changes}")
    context.model.reload(keeps_leases=True)


@operation(1.5, Uses.USER | Uses.CONVERGED, in_rollback_test=False)
def change_topics(context: Context, subscription: Subscription | None = None) -> None:
    """Remove one of a subscription's two topics, or add the other one. Its dead letters stay."""
    model, names = context.model, list(context.user.topics)
    candidates = [subscription] if subscription else model.subscriptions
    subscription = context.choose(
        [one for one in candidates if set(one.config["topics"]) <= set(names)]
    )
    # Redriven copies make the request fail, until some time after they are settled.
    has_copies = any(one.is_copy for one in subscription.deliveries.values())
    if not _has_stable_topics(context) or has_copies:
        raise NotApplicable
    had_both = len(subscription.config["topics"]) > 1
    before = [one for one in model.topics if subscription.reads(one)]
    # The default start would depend on the topic's other consumers and on its age.
    start = {"from": subscription.config.get("from", "latest")}
    _replace_config(
        context, subscription, start | {"topics": [context.choose(names)] if had_both else names}
    )
    for topic in model.topics:
        if topic in before and not subscription.reads(topic):
            subscription.forget(topic)
        elif topic not in before and subscription.reads(topic):
            subscription.start(topic)


@operation(1.5, Uses.USER | Uses.CONVERGED, in_rollback_test=False)
def create_subscription(context: Context) -> None:
    model = context.model
    if len(model.subscriptions) >= _SUBSCRIPTIONS_MAX or not _has_stable_topics(context):
        raise NotApplicable
    config = draw_subscription(context.user, context.random)
    config |= {"retry": [0], "from": context.choose(["earliest", "earliest", "latest"])}
    if config["fair"]:
        config["max_rate_per_key"] = context.choose([0, 20, 1_000])
    subscription = Subscription(context.step_id, config)
    context.client.call("PUT", subscription.path, config)
    context.log(f"{subscription.name}: {config}")
    model.subscriptions.append(subscription)
    for topic in filter(subscription.reads, model.topics):
        subscription.start(topic)


def _has_stable_topics(context: Context) -> bool:
    """Return whether the model knows which messages a new start position includes."""
    return not any(
        topic.is_deleted or any(one.removable_by for one in topic.readable)
        for topic in context.model.topics
    )


@operation(0.7, Uses.CONSUMER, in_rollback_test=False)
def delete_subscription(context: Context) -> None:
    subscription = context.choose(context.model.subscriptions[1:])
    context.manager_of(subscription).call("DELETE", subscription.path, if_repeated=(404,))
    context.log(subscription.name)
    context.model.subscriptions.remove(subscription)


@operation(1, Uses.CONSUMER, in_rollback_test=False)
def pause(context: Context) -> None:
    """Pause a subscription for a second, in which it must deliver nothing."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    context.manager_of(subscription).call("POST", f"{subscription.path}:pause")
    context.sleep(1)
    if leased := context.pull(subscription, 8):
        raise Violation(f"the paused {subscription.name} delivered {leased}", "G3")
    context.manager_of(subscription).call("POST", f"{subscription.path}:resume")
    subscription.was_reloaded = True
