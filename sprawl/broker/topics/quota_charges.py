"""Decide whose quota pays for a dead-letter topic. See "Dead letters" in ``docs/design/quotas.md``."""

from collections.abc import Mapping
from typing import Any

from sprawl._native import has_dead_letter_suffix
from sprawl.broker.engine import Engine
from sprawl.broker.topics.config import COUNTS_BY_NAME
from sprawl.delivery.state.config import DEAD_LETTER_SUFFIX
from sprawl.features import Feature
from sprawl.security import rights
from sprawl.security.acls import Operation
from sprawl.security.principal import Principal


def charge_growth(
    engine: Engine, principal: Principal | None, name: str, config: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return a topic's settings, marked if they add partitions to a dead-letter topic by its prefix.

    A team could otherwise escape its partition quota with a subscription to another team's topic.
    """
    if principal is None or principal.admin or not has_dead_letter_suffix(name):
        return config
    _, current = engine.topic_id_and_partitions(name) or (0, 1)
    if config.get("partitions", 1) <= current or not engine.supports(Feature.DATA_RIGHTS):
        return config
    # A right that names dead-letter topics does not cover a topic with another suffix.
    sibling = name.rpartition(DEAD_LETTER_SUFFIX)[0] + ".live"
    operations = Operation.CREATE, Operation.ALTER
    if any(rights.may_change_topic(principal, sibling, one) for one in operations):
        return {**config, COUNTS_BY_NAME: True}
    return config
