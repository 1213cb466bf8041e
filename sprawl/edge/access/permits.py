"""Check the rights of pulls, acks and reply waits, and cache the results that cannot change.

A principal and a loaded subscription's configuration are immutable: a change of rights replaces the
first, and an edit replaces the subscription's queue. A cached result names both, so it needs no
invalidation. Rights on a dead-letter or history topic also depend on other subscriptions, and are
never cached. Neither is a denial.
"""

from collections.abc import Iterable
from typing import Final

from sprawl._hot.interfaces import Guard, Permit
from sprawl._native import has_outcome_suffix
from sprawl.broker.subscriptions import access
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.security import rights

_PERMITS_PER_CONNECTION_MAX: Final = 64


def may_consume(guard: Guard, live: LiveSubscription) -> bool:
    """Return True if the caller may pull from a subscription that this node owns."""
    if is_allowed := rights.may_consume(guard.principal, live.name, live.config.topics):
        _cache(guard, ("consume", live.queue.id), live.config.topics)
    return is_allowed


def may_reply(delivery: Subscriptions, guard: Guard, live: LiveSubscription) -> bool:
    """Return True if the caller's acks may carry replies."""
    topics = live.config.topics
    if all(rights.is_worker(guard.principal, topic, [live.name]) for topic in topics):
        _cache(guard, ("reply", live.queue.id), topics)
        return True
    # A right that comes from another subscription ends when that is edited or deleted.
    return access.may_reply(guard.principal, delivery, live)


def may_publish(guard: Guard, topic: str) -> bool:
    """Return True if the caller may publish to a topic, and thus wait for a reply."""
    if is_allowed := rights.may_publish(guard.principal, topic):
        _cache(guard, ("publish", topic), [topic])
    return is_allowed


def _cache(guard: Guard, permit: Permit, topics: Iterable[str]) -> None:
    if not any(map(has_outcome_suffix, topics)):
        if len(guard.permits) >= _PERMITS_PER_CONNECTION_MAX:
            guard.permits.clear()
        guard.permits[permit] = guard.principal
