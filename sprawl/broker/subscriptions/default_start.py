"""Choose the start position of a subscription whose request has no ``from``.

A topic with acknowledged retention stores jobs that still wait for a worker, so a subscription
starts at ``earliest`` in it. So does the first consumer of a topic, as ``first_consumer`` describes.
In any other topic it starts at ``latest``. The stored ``from`` is ``earliest`` if it reads both kinds.
"""

from collections.abc import Collection, Iterable

from sprawl._native import Engine
from sprawl.broker.pacing import paced
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.positions import Offsets, PositionResolver, Positions
from sprawl.security import rights
from sprawl.security.principal import Principal


async def default_start(engine: Engine, principal: Principal | None, topics: Iterable[str]) -> str:
    """Return ``earliest`` if ``topics`` name or match a topic with acknowledged retention."""
    # The request is not authorized yet, and must not scan topics that the caller may not read.
    readable = [one for one in topics if rights.may_read(principal, one)]
    async for pattern in paced(readable):
        if engine.settled.has_acknowledged_topic(pattern):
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
    is_default = stored.start == "latest" or (
        stored.is_default_start and config.dead_letter == stored.dead_letter
    )
    if not added and (not replaces or is_default):
        return stored.start
    return await default_start(engine, principal, added or config.topics)


async def mixed_start_positions(
    engine: Engine,
    resolver: PositionResolver,
    name: str,
    config: SubscriptionConfig,
    overrides: Offsets = (),
    *,
    unconsumed: Collection[str] = (),
) -> Positions | None:
    """Resolve the default start of each topic, or return None if it is ``config.start`` in all.

    ``overrides`` take precedence, and the ``unconsumed`` topics start at ``earliest``. The request
    must be authorized. Raises Unavailable.
    """
    if config.start != "earliest":
        return None
    async for pattern in paced(config.topics):
        if pattern not in unconsumed and engine.settled.has_topic_without_acknowledged_retention(
            pattern
        ):
            break
    else:
        return None
    earliest = await resolver.resolve_all(name, config, "earliest", overrides)
    latest = await resolver.resolve_all(name, config, "latest", overrides)
    topic_ids = {topic_id for _, ((topic_id, _), _, _) in latest}
    at_latest = {
        one async for one in paced(topic_ids) if _starts_at_latest(engine, one, unconsumed)
    }
    return [
        *((slot, position) for slot, position in earliest if position[0][0] not in at_latest),
        *((slot, position) for slot, position in latest if position[0][0] in at_latest),
    ]


def _starts_at_latest(engine: Engine, topic_id: int, unconsumed: Collection[str]) -> bool:
    """Return True for a topic that stores no jobs. Dead letters and redriven copies are jobs."""
    ((_, name, _),) = engine.topics.for_segment([topic_id])
    if name is None or name in unconsumed:
        return False
    return engine.settled.has_topic_without_acknowledged_retention(name)
