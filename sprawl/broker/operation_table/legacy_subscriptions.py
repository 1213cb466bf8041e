"""The legacy API's subscriptions, which acknowledge on send and expire after an idle hour.

A change is durable on return.

A group's committed offsets are separate from its shared subscription, because one member's commit
would otherwise settle another's messages. They set where it starts. A reset moves it, but a commit
does not.
"""

from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from sprawl.broker.groups.access import acquire_group, require_group
from sprawl.broker.operation_table.row import Execution
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions import access
from sprawl.broker.subscriptions.default_start import default_start, mixed_start_positions
from sprawl.broker.subscriptions.legacy import IDLE_EXPIRY_S
from sprawl.broker.topics.admin import ensure_topic
from sprawl.broker.topics.names import check_topic_name, is_pattern
from sprawl.delivery.groups.names import is_group_subscription
from sprawl.delivery.state.config import SubscriptionConfig, read_config
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.delegations import wait_until_in_effect
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest, NotAllowed, NotFound
from sprawl.limits import SUBSCRIPTION_TOPICS_MAX
from sprawl.security import rights
from sprawl.security.acls import AclOperation

_DEFAULTS: Final = {"ack": "auto", "max_attempts": 0, "idle_expiry_s": IDLE_EXPIRY_S}


async def subscribe(
    it: Execution, topics: list[str], name: str | None, group: str | None
) -> tuple[str, tuple[str, ...]]:
    """Create a subscription or add topics to it, and return its name and all its topics.

    An existing subscription keeps its settings. If ``group`` is given, new topics start at that
    consumer group's committed offsets.
    """
    broker, delivery = it.broker, it.broker.delivery
    rights.require_read(it.principal, *topics)
    if group:
        require_group(it.principal, broker.authenticator, broker.groups, group, topics)
    named = [check_topic_name(one) for one in topics if not is_pattern(one)]
    missing = [one for one in named if broker.engine.topics.get(one) is None]
    for topic in missing:
        rights.require_auto_create(it.principal, topic, is_reader=True)
    start = await default_start(it.broker.engine, it.principal, topics)
    if name:
        delivery.require_local_slot(name)
    is_generated_name = not name or group is not None
    name = name or _new_name(it.broker)
    authorized_config = partial(_authorized_config, it, name, topics, start, is_generated_name)
    creator = it.principal.name if it.principal else ""
    delivery.require_capacity(name, authorized_config(), creator)
    for topic in missing:
        if not broker.engine.leads_topic(topic):
            await ensure_topic(broker.engine, broker.operations, topic)
    broker.consumers.logged_subscriptions.subscribe(topics, name)
    while True:
        config = authorized_config()
        before = _topics_of(delivery, name)
        added = set(config.topics) - set(before)
        committed = it.broker.groups.offsets.committed_in(group, added) if group else ()
        offsets = await delivery.positions.clamp(committed)
        resolver, mixed = delivery.positions, None
        if added and _has_legacy_settings(config):
            mixed = await mixed_start_positions(broker.engine, resolver, name, config, offsets)
        positions = mixed
        if added and mixed is None:
            positions = await resolver.resolve(name, config, config.start, offsets)
        # Another request may have changed the subscription during the waits.
        if (authorized_config(), _topics_of(delivery, name)) == (config, before):
            break
    rules = broker.authenticator
    with acquire_group(it.principal, rules, broker.groups, group) if group else nullcontext():
        result = delivery.put(
            name,
            config,
            replaces=True,
            offsets=offsets,
            positions=positions,
            is_mixed_start=mixed is not None,
            creator=creator,
        )
    it.broker.consumers.push.sync_subscription(name)
    changed = None if result == "same" else delivery.table.get(name)
    await wait_until_in_effect(changed, broker.wait_durable())
    return name, config.topics


async def unsubscribe(it: Execution, name: str) -> None:
    """Delete a temporary subscription. One shared by a consumer group is left to expire."""
    deleted = _delete(it, name)
    await wait_until_in_effect(deleted, it.broker.wait_durable())


def _delete(it: Execution, name: str) -> LiveSubscription | None:
    """Apply an unsubscribe request, and return the subscription if it was deleted."""
    delivery = it.broker.delivery
    delivery.require_local_slot(name)
    access.require_manage(it.principal, delivery, name, AclOperation.DELETE)
    if name not in delivery:
        it.broker.consumers.logged_subscriptions.unsubscribe(name)
        return None
    if is_group_subscription(name):
        return None
    live = delivery.table.get(name)
    if not live.config.idle_expiry_s:
        raise NotAllowed(
            f"subscription {name!r} is permanent; delete it with DELETE /v1/subscriptions/{name}"
        )
    delivery.delete(name)
    # The logging state is in memory, so it is missing after a restart.
    with suppress(NotFound):
        it.broker.consumers.logged_subscriptions.unsubscribe(name)
    return live


def _authorized_config(
    it: Execution, name: str, topics: list[str], start: str, is_generated_name: bool
) -> SubscriptionConfig:
    """Return the subscription's settings with ``topics`` added. Raises NotAllowed."""
    delivery, rules, engine = it.broker.delivery, it.broker.authenticator, it.broker.engine
    merged = tuple(dict.fromkeys((*_topics_of(delivery, name), *topics)))
    if len(merged) > max(SUBSCRIPTION_TOPICS_MAX, len(_topics_of(delivery, name))):
        raise InvalidRequest(
            f"subscription {name!r} would have {len(merged)} topics, more than "
            f"{SUBSCRIPTION_TOPICS_MAX}; use a pattern or another subscription",
            code="invalid_member",
            location="/topics",
        )
    if name in delivery:
        config = replace(delivery.table.get(name).config, topics=merged)
    else:
        config = read_config(name, {"topics": merged, "from": start, **_DEFAULTS})
    access.require_put(
        it.principal, rules, engine, delivery, name, config, is_generated_name=is_generated_name
    )
    return config


def _has_legacy_settings(config: SubscriptionConfig) -> bool:
    """Return True for the settings that this API creates, in which ``from`` is always a default."""
    return all(getattr(config, field) == value for field, value in _DEFAULTS.items())


def _topics_of(delivery: Subscriptions, name: str) -> tuple[str, ...]:
    return delivery.table.get(name).config.topics if name in delivery else ()


def _new_name(broker: BrokerServices) -> str:
    """Generate a subscription name that hashes to a slot led by this node."""
    if not broker.delivery.table.slots:
        raise not_leader_error()
    return next(
        filter(broker.delivery.serves, iter(broker.consumers.logged_subscriptions.new_id, None))
    )
