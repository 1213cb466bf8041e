"""Choose the start position of a subscription whose request has no ``from``.

A topic with acknowledged retention stores jobs that still wait for a worker, so a subscription to it
starts at ``earliest``. Any other starts at ``latest``.
"""

from collections.abc import Iterable

from sprawl.broker.engine import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.security import rights
from sprawl.security.principal import Principal


async def default_start(engine: Engine, principal: Principal | None, topics: Iterable[str]) -> str:
    """Return ``earliest`` if ``topics`` name or match a topic with acknowledged retention."""
    # The request is not authorized yet, and must not scan topics that the caller may not read.
    readable = [one for one in topics if rights.may_read(principal, one)]
    async for pattern in paced(readable):
        if engine.has_acknowledged_topic(pattern):
            return "earliest"
    return "latest"


async def default_start_of_put(
    engine: Engine,
    principal: Principal | None,
    config: SubscriptionConfig,
    stored: SubscriptionConfig | None,
    *,
    replaces: bool,
) -> str:
    """Like ``default_start``, for a PUT of ``config`` over the ``stored`` configuration, if any."""
    if stored is None:
        return await default_start(engine, principal, config.topics)
    added = set(config.topics) - set(stored.topics)
    # A repeated request must succeed, even if a topic's retention has changed since.
    if not added and (not replaces or stored.start == "latest"):
        return stored.start
    return await default_start(engine, principal, added or config.topics)


async def default_start_warning(
    engine: Engine, config: SubscriptionConfig, stored: SubscriptionConfig | None
) -> str | None:
    """Warn if the default start of an authorized PUT replays topics that are not job queues."""
    if config.start != "earliest":
        return None
    added = [one for one in config.topics if stored is None or one not in stored.topics]
    async for pattern in paced(added):
        if engine.has_topic_without_acknowledged_retention(pattern):
            return (
                "the subscription starts at earliest in all its new topics because one has "
                "acknowledged retention: it also receives the history of the others; "
                "set from to choose"
            )
    return None
