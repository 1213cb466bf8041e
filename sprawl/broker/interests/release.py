"""Decide whose acknowledgements can remove a topic's messages, and whose failures can keep them.

Any reader may subscribe, so a subscription must show that it is the topic's worker. Every other
subscription can delay a removal, but cannot cause one.

A hold that is already stored does not depend on rights, so a revocation releases none.
"""

from sprawl.broker.topics.names import subscribed_names
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.errors import Unavailable
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator


def releases_messages(
    subscription: SubscriptionInfo, topic: str, rules: RuleAuthenticator | None
) -> bool:
    """Return True if a subscription names the topic, and its creator may do more than read it."""
    name, creator = subscription.name, subscription.creator
    if subscribed_names(topic).isdisjoint(subscription.config.topics):
        return False
    if rules is None or not creator:
        return True
    try:
        principal = rules.current_rights(creator)
    except Unavailable:
        return False
    if principal is rights.ANONYMOUS:
        # The creator was revoked. A credential that was granted the name takes its place.
        return rules.is_granted_to_others(principal, name)
    return rights.is_worker(principal, topic, (name,))


def may_hold_failures(name: str, creator: str, topic: str, rules: RuleAuthenticator | None) -> bool:
    """Return True unless subscription ``name`` is known to belong to a mere reader of ``topic``.

    A reader must not be able to fill the disk. A revoked creator cannot fail any more jobs, so new
    failures in its subscription are those of other workers.
    """
    if rules is None or not creator:
        return True
    try:
        principal = rules.current_rights(creator)
    except Unavailable:
        return True
    return (
        principal is rights.ANONYMOUS
        or rights.is_worker(principal, topic, (name,))
        or rules.is_granted_to_others(principal, name)
    )
