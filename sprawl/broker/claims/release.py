"""Decide whose acknowledgements can cause acknowledged retention to remove a topic's messages.

Any reader may subscribe, so a subscription must show that it is the topic's worker. Every other
subscription can delay a removal, but cannot cause one.
"""

from sprawl.broker.topics.names import subscribed_names
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.errors import Unavailable
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator


def releases_messages(
    subscription: SubscriptionInfo,
    topic: str,
    rules: RuleAuthenticator | None,
    *,
    if_unknown: bool = False,
) -> bool:
    """Return True if a subscription names the topic, and its creator may do more than read it.

    Returns ``if_unknown`` while the cluster's users are not current on this node.
    """
    name, creator = subscription.name, subscription.creator
    if subscribed_names(topic).isdisjoint(subscription.config.topics):
        return False
    if rules is None or not creator:
        return True
    try:
        principal = rules.current_rights(creator)
    except Unavailable:
        return if_unknown
    if principal is rights.ANONYMOUS:
        # The creator was revoked. A credential that was granted the name takes its place.
        return rules.is_granted_to_others(principal, name)
    return rights.is_worker(principal, topic, (name,))
