"""The access rules that depend on the current settings of a subscription or consumer group.

The checks run on the node that owns the subscription. Their errors never name its topics. A missing
subscription passes if its name is allowed, so that the operation can report that it is missing.
"""

from dataclasses import replace

from sprawl.broker.engine import Engine
from sprawl.delivery.config import DEAD_LETTER_SUFFIX, PushConfig, SubscriptionConfig
from sprawl.delivery.groups import Groups
from sprawl.delivery.subscriptions import Subscriptions
from sprawl.security import rights
from sprawl.security.principal import Principal


def may_consume(principal: Principal | None, delivery: Subscriptions, name: str) -> bool:
    """Return True if the caller may pull from the subscription and settle its messages."""
    return rights.may_consume(principal, name, _topics(delivery, name))


def may_describe(principal: Principal | None, delivery: Subscriptions, name: str) -> bool:
    """Return True if the caller may see the subscription's name and statistics."""
    return rights.may_describe_subscription(principal, name, _topics(delivery, name))


def require_consume(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may pull from the subscription."""
    if not may_consume(principal, delivery, name):
        raise rights.forbidden(principal, f"use subscription {name[:256]!r}")


def require_describe(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may see the subscription."""
    if not may_describe(principal, delivery, name):
        raise rights.forbidden(principal, f"see subscription {name[:256]!r}")


def require_manage(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may seek, pause or reconfigure the subscription."""
    require_consume(principal, delivery, name)
    if (config := _config(delivery, name)) is not None:
        _require_ordinary(principal, config)


def require_own(principal: Principal | None, delivery: Subscriptions, name: str) -> None:
    """Raise NotAllowed unless the caller may delete the subscription."""
    require_manage(principal, delivery, name)
    if not rights.owns_subscription(principal, name):
        action = f"delete subscription {name[:256]!r} without a subscription right for that name"
        raise rights.forbidden(principal, action)


def require_put(
    principal: Principal | None,
    engine: Engine,
    delivery: Subscriptions,
    name: str,
    config: SubscriptionConfig,
) -> None:
    """Raise NotAllowed unless the caller may create or replace a subscription with ``config``."""
    require_consume(principal, delivery, name)
    current = _config(delivery, name)
    if current == config:
        return
    require_manage(principal, delivery, name)
    rights.require_read(principal, *config.topics)
    _require_ordinary(principal, config)
    target = config.dead_letter
    if rights.may_publish(principal, target):
        return
    if target != name + DEAD_LETTER_SUFFIX:
        raise rights.forbidden(principal, "publish to the subscription's dead-letter topic")
    # The default topic needs no publish right, unless it may belong to another application.
    is_in_use = current is not None and current.dead_letter == target
    if not (is_in_use or rights.owns_subscription(principal, name)) and engine.topic_get(target):
        action = f"send dead letters to the existing topic {target!r}; choose another name"
        raise rights.forbidden(principal, action)


def require_group(principal: Principal | None, groups: Groups, name: str) -> None:
    """Raise NotAllowed unless the caller may use the consumer group and read all its topics."""
    if not rights.may_consume(principal, name, groups.topics_of(name)):
        raise rights.forbidden(principal, f"use consumer group {name[:256]!r}")


def visible_config(
    principal: Principal | None, name: str, config: SubscriptionConfig
) -> SubscriptionConfig:
    """Blank a dead-letter topic that the caller may not see, and a webhook's secrets."""
    if rights.is_admin(principal):
        return config
    target = config.dead_letter
    is_visible = target == name + DEAD_LETTER_SUFFIX or rights.may_describe(principal, target)
    push = None if config.push is None else PushConfig(url="")
    return replace(config, dead_letter=target if is_visible else "", push=push)


def _require_ordinary(principal: Principal | None, config: SubscriptionConfig) -> None:
    # A webhook uses the node's network and signing secrets, and a hold overrides retention.
    if (config.push is not None or config.hold_retention) and not rights.is_admin(principal):
        action = "manage a subscription with push or hold_retention; that needs the admin right"
        raise rights.forbidden(principal, action)


def _config(delivery: Subscriptions, name: str) -> SubscriptionConfig | None:
    live = delivery.table.by_name.get(name)
    return None if live is None else live.config


def _topics(delivery: Subscriptions, name: str) -> tuple[str, ...]:
    config = _config(delivery, name)
    return () if config is None else config.topics
