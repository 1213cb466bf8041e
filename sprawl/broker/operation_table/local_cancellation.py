"""Cancel a waiting message without a task, if this node has everything that is needed in memory.

Any other case, including every error, is left to ``CancelMessage``. That is safe after a partial
change too, because a cancellation can be repeated.
"""

import asyncio
from typing import Final, NamedTuple

from sprawl.broker.effects.messages import has_retention_limits
from sprawl.broker.explain.message_state import ordering_key
from sprawl.broker.messages.lookup import FoundMessage, parse_message_id
from sprawl.broker.operation_table.cancellation import apply_cancellation
from sprawl.broker.operation_table.job_lookup import MessageTarget
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.access import may_change_messages
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import SprawlError
from sprawl.security import rights
from sprawl.security.principal import Principal

_SUBSCRIPTIONS_MAX: Final = 8
_WAITING_STATES: Final = frozenset(
    {"unread", "full", "ready", "delayed", "retry", "held", "turn", "key_limit", "key_rate"}
)


class LocalCancellation(NamedTuple):
    """The subscriptions in which a message is cancelled, and the write that appends that."""

    names: list[str]
    written: asyncio.Future[None]


def cancel_locally(
    broker: BrokerServices, principal: Principal | None, target: MessageTarget
) -> LocalCancellation | None:
    """Cancel a message by its broker id. Return None if ``CancelMessage`` has to do it."""
    position = parse_message_id(target.id)
    if position is None or (broker.peers is not None and broker.peers.missing_quorum is not None):
        return None
    topic_id, partition, offset = position
    try:
        stored = broker.engine.partitions.message(
            target.id.partition("-")[0], partition, offset, with_headers=False
        )
        if not isinstance(stored, dict) or "hidden_by" in stored:
            return None
        found, topic = FoundMessage(target.id, partition, offset, "memory", stored), stored["topic"]
        if target.topic not in {None, topic} or has_retention_limits(broker, topic):
            return None
        lives = _local_subscribers(broker, topic, target.subscription)
        if not lives or not (principal is None or _may_cancel(principal, topic, lives)):
            return None
        for live in lives:
            if not _is_waiting(live, topic_id, found):
                return None
        for live in lives:
            if apply_cancellation(broker, live, topic_id, found) != "cancelled":
                return None
            written = live.write_soon()
    except SprawlError:
        return None
    return LocalCancellation(sorted([live.name for live in lives]), written)


def _local_subscribers(
    broker: BrokerServices, topic: str, wanted: str | None
) -> list[LiveSubscription]:
    """Return the topic's subscriptions, or the wanted one, if this node owns all of them."""
    table, registry = broker.delivery.table, broker.delivery.registry
    # Subscriptions read a redrive topic or a restored one under another name.
    if "~" in topic or table.invalid.by_id:
        return []
    if wanted is not None:
        return [table.by_name[wanted]] if wanted in table.by_name else []
    (owned,), (listed,) = (
        table.ids_by_topic.matches([topic]),
        registry.ids_by_topic.matches([topic]),
    )
    if len(numbers := {*owned, *listed}) > _SUBSCRIPTIONS_MAX:
        return []
    lives = [live for live in map(table.find, numbers) if live is not None and table.is_owner(live)]
    return lives if len(lives) == len(numbers) else []


def _may_cancel(principal: Principal, topic: str, lives: list[LiveSubscription]) -> bool:
    return rights.may_read(principal, topic) and all(
        may_change_messages(principal, live.name, live.config)
        and rights.may_describe_subscription(principal, live.name, live.config.topics)
        for live in lives
    )


def _is_waiting(live: LiveSubscription, topic_id: int, found: FoundMessage) -> bool:
    """Return whether a message is known to be unsettled, without reading its headers or others."""
    position, due_ns = (topic_id, found.partition, found.offset), found.stored["due_ns"]
    result = live.native.message_state(position, ordering_key(found), due_ns, live.now_ns())
    if result is None or live.config.headers:
        return False
    state, unreplayed = result
    return state.name in _WAITING_STATES and not unreplayed
