"""Decide whose quota pays for dead letters.

A subscription's owner stores ``$charged_topics`` on its default dead-letter topic and on the topic
of its redriven copies. Every quota that covers an item of that list pays for them, also after the
subscription is deleted. A redriven copy replaces its letter, so it counts but is never rejected.
"""

from collections.abc import Mapping
from typing import Any, Final

from sprawl._native import Engine, has_outcome_suffix, pattern_covers
from sprawl.broker.topics.config import COUNTS_BY_NAME
from sprawl.delivery.state.config import DEAD_LETTER_SUFFIX, HISTORY_SUFFIX
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import Unavailable
from sprawl.security import rights
from sprawl.security.acls import AclOperation
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal
from sprawl.security.topic_quotas import TopicQuota

# The sources take most of the space for a topic's tagged settings.
_CHARGED_CHARS_MAX: Final = 1_000


def charged_topics(
    rules: RuleAuthenticator,
    quotas: Mapping[str, TopicQuota],
    live: LiveSubscription,
) -> str:
    """Return the setting ``$charged_topics`` for a subscription's dead letters and redriven copies.

    It is empty if no quota pays, or if the creator's rights are not known now.
    """
    if not live.creator:
        return ""
    try:
        creator = rules.current_rights(live.creator)
    except Unavailable:
        return ""
    sources = live.config.topics
    if (quota := quotas.get(live.creator)) is not None and quota.stored_bytes:
        patterns = quota.patterns
    else:
        # The quota of a JWT has the name of its rule.
        patterns = (creator.manage or creator.publish) if creator.quotas.stored_bytes else ()
    if patterns:
        own = (one for one in patterns if any(pattern_covers(one, it) for it in sources))
        return next(own, patterns[0])
    # A mere reader must not be able to use up the quota of a topic's owner.
    text = ",".join(one for one in sources if rights.is_worker(creator, one, (live.name,)))
    return text if len(text) <= _CHARGED_CHARS_MAX else text[:_CHARGED_CHARS_MAX].rpartition(",")[0]


def charge_growth(
    engine: Engine, principal: Principal | None, name: str, config: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return a topic's settings, marked if they add partitions to a dead-letter topic by its prefix.

    A team could otherwise escape its partition quota with a subscription to another team's topic.
    """
    if principal is None or principal.admin or not has_outcome_suffix(name):
        return config
    _, current = engine.topic_id_and_partitions(name) or (0, 1)
    if config.get("partitions", 1) <= current:
        return config
    # A right that names dead-letter topics does not cover a topic with another suffix.
    sibling = name[: max(map(name.rfind, (DEAD_LETTER_SUFFIX, HISTORY_SUFFIX)))] + ".live"
    operations = AclOperation.CREATE, AclOperation.ALTER
    if any(rights.may_change_topic(principal, sibling, one) for one in operations):
        return {**config, COUNTS_BY_NAME: True}
    return config
