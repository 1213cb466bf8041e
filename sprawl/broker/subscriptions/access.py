"""The access rules that depend on the current settings of a subscription.

The checks run on the node that owns the subscription. Their errors never name its topics. A missing
subscription passes if its name is allowed, so that the operation can report that it is missing.
"""

from collections.abc import Iterator
from dataclasses import replace

from msgspec import structs

from sprawl._native import Engine, pattern_covers
from sprawl.broker.messages.lookup import parse_message_id
from sprawl.broker.operations.requests.subscriptions import DeliveryStatus
from sprawl.broker.topics.names import is_pattern
from sprawl.broker.topics.subscribers import subscribers_by_id
from sprawl.delivery.groups.names import is_group_subscription
from sprawl.delivery.state.config import (
    DEAD_LETTER_SUFFIX,
    PushConfig,
    SubscriptionConfig,
    history_topic,
)
from sprawl.delivery.state.redrive_topics import is_redrive_topic, redrive_topics
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Conflict, NotAllowed
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal


def may_consume(principal: Principal | None, delivery: Subscriptions, name: str) -> bool:
    """Return True if the caller may pull from the subscription and settle its messages."""
    return rights.may_consume(principal, name, _subscription_topics(delivery, name))


def may_reply(principal: Principal | None, delivery: Subscriptions, live: LiveSubscription) -> bool:
    """Return True if the caller's acks may carry replies. A mere reader could forge them."""

    def subscriptions_of(topic: str) -> Iterator[str]:
        yield live.name
        if not is_pattern(topic):
            yield from (one.name for one in subscribers_by_id(delivery, topic).values())

    return principal is None or all(
        rights.is_worker(principal, topic, subscriptions_of(topic)) for topic in live.config.topics
    )


def may_describe(principal: Principal | None, delivery: Subscriptions, name: str) -> bool:
    """Return True if the caller may see the subscription's name and statistics."""
    return rights.may_describe_subscription(principal, name, _subscription_topics(delivery, name))


def may_read_dead_letters(principal: Principal | None, name: str, topic: str) -> bool:
    """Return True if a consumer of the subscription may list and redrive its letters in ``topic``.

    Its default dead-letter topic needs no right of its own. That may have letters from topics that the
    subscription no longer reads, which a listing must hide.
    """
    return rights.may_read(principal, topic) or (
        topic == name + DEAD_LETTER_SUFFIX and rights.may_read_outcomes(principal, topic)
    )


def may_read_history(principal: Principal | None, name: str) -> bool:
    """Return True if the caller may see the errors, workers and results of the subscription's jobs."""
    topic = history_topic(name)
    return rights.may_read(principal, topic) or rights.may_read_outcomes(principal, topic)


def require_consume(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may pull from the subscription."""
    if not may_consume(principal, delivery, name):
        raise _consume_denial(principal, name)


def may_change_messages(principal: Principal | None, name: str, config: SubscriptionConfig) -> bool:
    """Return True if the caller may cancel, promote or retry messages, as it could settle them."""
    if config.push is not None:
        return rights.is_admin(principal)
    return rights.may_consume(principal, name, config.topics)


def require_change_messages(
    principal: Principal | None, delivery: Subscriptions, name: str
) -> None:
    """Raise NotAllowed unless ``may_change_messages`` is true."""
    require_consume(principal, delivery, name)
    config = _subscription_config(delivery, name)
    if config is not None and not may_change_messages(principal, name, config):
        raise rights.forbidden(principal, "retry a webhook's messages without the admin right")


def require_describe(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may see the subscription."""
    if not may_describe(principal, delivery, name):
        raise rights.forbidden(principal, f"see subscription {name[:256]!r}")


def require_manage(
    principal: Principal | None,
    delivery: Subscriptions,
    name: str,
    operation: AclOperation = AclOperation.ALTER_CONFIGS,
) -> None:
    """Raise NotAllowed unless the caller may seek, pause or reconfigure the subscription."""
    require_consume(principal, delivery, name)
    live = delivery.table.by_name.get(name)
    if not rights.is_admin(principal) and delivery.table.invalid.find(name) is not None:
        action = "manage a subscription whose stored record is invalid; that needs the admin right"
        raise rights.forbidden(principal, action)
    if principal is None or live is None:
        return
    _require_admin_for_push_or_hold(principal, live.config)
    verdict = rights.check_subscription_acls(principal, name, operation)
    if verdict is False or (verdict is None and not principal.read and not principal.admin):
        action = f"change subscription {name[:256]!r}: that needs {operation.label} on the group"
        raise rights.forbidden(principal, action)
    # A consumer group's subscription belongs to all members, like the group's offsets.
    if not (
        verdict
        or live.creator == principal.name
        or is_group_subscription(name)
        or rights.owns_subscription(principal, name)
    ):
        action = (
            f"change subscription {name[:256]!r}, which it did not create, "
            "without a subscription right for that name"
        )
        raise rights.forbidden(principal, action)


def require_own(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may delete the subscription."""
    require_manage(principal, delivery, name, AclOperation.DELETE)
    has_acl = rights.check_subscription_acls(principal, name, AclOperation.DELETE)
    if not (has_acl or rights.owns_subscription(principal, name)):
        action = f"delete subscription {name[:256]!r} without a subscription right for that name"
        raise rights.forbidden(principal, action)


def require_put(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    engine: Engine,
    delivery: Subscriptions,
    name: str,
    config: SubscriptionConfig,
    *,
    is_generated_name: bool = False,
) -> None:
    """Raise NotAllowed unless the caller may create or replace a subscription with ``config``.

    ``is_generated_name`` means that the broker chose the name, at random or for a consumer group.
    Raises Conflict if the change would expose redriven messages to further readers.
    """
    require_consume(principal, delivery, name)
    current = _subscription_config(delivery, name)
    if current == config:
        return
    require_manage(principal, delivery, name)
    rights.require_read(principal, *config.topics)
    if not rights.may_consume(principal, name, config.topics):
        raise _consume_denial(principal, name)
    _require_admin_for_push_or_hold(principal, config)
    adds_topics = current is None or not set(current.topics).issuperset(config.topics)
    if principal is not None and adds_topics and not is_generated_name:
        _require_unreserved_name(principal, rules, name)
    if principal is not None and current is not None:
        _check_removed_topics(engine, delivery.table.by_name[name], config.topics)
    target = config.dead_letter
    if principal is None:
        return
    if target == name + DEAD_LETTER_SUFFIX:
        if current is None or current.dead_letter != target:
            _require_earlier_sources(principal, engine, name)
        # The broker writes to it, so the caller need not be able to publish to its sources.
        principal = rights.ignoring_sources(principal)
    if rights.may_publish(principal, target):
        if not (rights.may_auto_create(principal, target) or engine.topics.get(target)):
            raise rights.forbidden(principal, "create the subscription's dead-letter topic")
        return
    if target != name + DEAD_LETTER_SUFFIX:
        raise rights.forbidden(principal, "publish to the subscription's dead-letter topic")
    if not principal.read or rights.acls_deny(
        principal, ResourceType.TOPIC, target, AclOperation.WRITE
    ):
        action = f"send dead letters to {target!r}: that needs Write on the topic"
        raise rights.forbidden(principal, action)
    if current is None or current.dead_letter != target:
        _require_unowned_dead_letter(principal, rules, engine, name)


def visible_config(
    principal: Principal | None, name: str, config: SubscriptionConfig
) -> SubscriptionConfig:
    """Blank a dead-letter topic that the caller may not see, and a webhook's secrets."""
    if rights.is_admin(principal):
        return config
    target = config.dead_letter
    is_visible = target == name + DEAD_LETTER_SUFFIX or rights.may_describe(principal, target)
    push = None if config.push is None else PushConfig(url="", concurrency=config.push.concurrency)
    return replace(config, dead_letter=target if is_visible else "", push=push)


def visible_status(
    principal: Principal | None, engine: Engine, found: DeliveryStatus
) -> DeliveryStatus:
    """Remove what was read from a dead letter, unless the caller may read its topic."""
    if (position := parse_message_id(found.dead_letter or "")) is None:
        return found
    ((_, topic, _),) = engine.topics.for_segment([position[0]])
    if rights.may_read(principal, topic or ">") or rights.may_read_outcomes(principal, topic or ""):
        return found
    if found.state != "dead_lettered":
        return structs.replace(found, dead_letter=None)
    reason = "its dead letter is in a topic that the caller may not read"
    return DeliveryStatus("dead_lettered", reason, redriven=found.redriven)


def _consume_denial(principal: Principal | None, name: str) -> NotAllowed:
    action = f"use subscription {name[:256]!r}"
    if principal is not None and rights.lacks_grant(principal, name):
        action += f": that needs the grant --subscription {name[:256]}, and --read on its topics"
    return rights.forbidden(principal, action)


def _check_removed_topics(engine: Engine, live: LiveSubscription, topics: tuple[str, ...]) -> None:
    # Redriven copies stay deliverable after a replacement, whichever topic they came from.
    copies = engine.topics.get(redrive_topics(live.slot, live.number).copies)
    if not copies or all(one["low_offset"] == one["high_offset"] for one in copies["partitions"]):
        return
    if not all(any(pattern_covers(new, old) for new in topics) for old in live.config.topics):
        raise Conflict(
            f"cannot remove a topic from subscription {live.name} while it has redriven messages; "
            "settle them first",
            code="subscription_conflict",
        )


def _require_unreserved_name(
    principal: Principal, rules: RuleAuthenticator | None, name: str
) -> None:
    """Raise NotAllowed if the caller's topics could lock the name's rightful user out."""
    if principal.admin:
        return
    if is_group_subscription(name) or is_redrive_topic(name):
        reason = "the broker uses such names internally; choose another name"
    elif rights.check_subscription_acls(principal, name, AclOperation.READ):
        return
    elif rules is not None and rules.is_granted_to_others(principal, name):
        reason = "the name was granted to another credential; choose another or get the same grant"
    else:
        return
    raise rights.forbidden(principal, f"create or add topics to subscription {name!r}: {reason}")


def _require_earlier_sources(principal: Principal, engine: Engine, name: str) -> None:
    """Raise NotAllowed if the default dead-letter topic has another application's letters."""
    target = name + DEAD_LETTER_SUFFIX
    if rights.is_granted_name(principal, name) or rights.may_read(principal, target):
        return
    sources = set(engine.dead_letters.stored_sources(target)) - {target}
    if not all(rights.may_read(principal, one) for one in sources):
        action = (
            f"send dead letters to {target!r}, which has those of topics that it may not read; "
            "choose another subscription name"
        )
        raise rights.forbidden(principal, action)


def _require_unowned_dead_letter(
    principal: Principal, rules: RuleAuthenticator | None, engine: Engine, name: str
) -> None:
    """Raise NotAllowed if the default dead-letter topic may belong to another application."""
    target = name + DEAD_LETTER_SUFFIX
    is_granted = rights.owns_subscription(principal, name)
    if is_granted and rights.may_read(principal, target):
        return
    is_reserved = rules is not None and rules.is_reserved_by_others(principal, target)
    if is_reserved or (not is_granted and engine.topics.get(target)):
        action = (
            f"send dead letters to {target!r}, which another application may use; "
            "choose another subscription name or get the right to publish to that topic"
        )
        raise rights.forbidden(principal, action)


def _require_admin_for_push_or_hold(
    principal: Principal | None, config: SubscriptionConfig
) -> None:
    # A webhook uses the node's network and signing secrets, and a hold overrides retention.
    if (config.push is not None or config.hold_retention) and not rights.is_admin(principal):
        action = "manage a subscription with push or hold_retention; that needs the admin right"
        raise rights.forbidden(principal, action)


def _subscription_config(delivery: Subscriptions, name: str) -> SubscriptionConfig | None:
    live = delivery.table.by_name.get(name)
    return None if live is None else live.config


def _subscription_topics(delivery: Subscriptions, name: str) -> tuple[str, ...]:
    config = _subscription_config(delivery, name)
    return () if config is None else config.topics
