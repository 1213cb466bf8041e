"""Create, delete and reposition subscriptions.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

from collections.abc import Callable
from contextlib import suppress

from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.consumer import changed_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.positions import Offsets
from sprawl.errors import Conflict, SprawlError


async def put_subscription(
    delivery: Subscriptions,
    pushing: PushManager,
    name: str,
    config: SubscriptionConfig,
    *,
    replaces: bool,
    authorize: Callable[[], None],
    creator: str,
) -> bool:
    """Create or update a subscription and its push delivery. Return True if it was created.

    Raises Conflict if it exists with different settings and ``replaces`` is false. ``authorize``
    runs after the last wait, because another request may change the subscription meanwhile.
    """
    known = delivery.table.by_name.get(name)
    if replaces and known is not None and known.config.dead_letter != config.dead_letter:
        # A dead letter that is being stored during the change could reach both topics.
        with suppress(SprawlError):
            await flush_dead_letters(delivery, name)
    positions = None
    if delivery.adds_topics_at_start(name, config, replaces=replaces):
        positions = await delivery.positions.resolve(name, config, config.start)
    authorize()
    outcome = delivery.put(name, config, replaces=replaces, positions=positions, creator=creator)
    pushing.sync_subscription(name)
    return outcome == "created"


def delete_subscription(delivery: Subscriptions, pushing: PushManager, name: str) -> None:
    """Delete a subscription and stop its push delivery. Raises NotFound."""
    delivery.delete(name)
    pushing.sync_subscription(name)


async def flush_dead_letters(
    delivery: Subscriptions, name: str, before_seek: str | Offsets = ()
) -> None:
    """Store the subscription's pending dead letters, on every node that serves it.

    Raises NotFound, or Unavailable if the dead-letter topic cannot accept them now. Raises Conflict
    if it rejects one that a seek to ``before_seek`` would discard.
    """
    live = delivery.table.get(name)
    local = [] if delivery.broker is None else await delivery.broker.flush_dead_letters(live)
    moved = None if isinstance(before_seek, str) else {one[:2] for one in before_seek}
    for letter in (*local, *await delivery.flush_remote_dead_letters(live)):
        if moved is None or (letter.topic, letter.partition) in moved:
            raise Conflict(
                f"a seek would discard message {letter.message_id}, which the dead-letter topic "
                f"rejects with {letter.code}; raise that topic's limits or change dead_letter first",
                code="subscription_conflict",
            )


async def seek_subscription(delivery: Subscriptions, name: str, start: str | Offsets) -> None:
    """Move a subscription to ``start`` on every node that serves it.

    A seek discards pending dead letters, so call ``flush_dead_letters`` first.
    """
    live = delivery.table.get(name)
    positions = await delivery.positions.resolve(name, live.config, start)
    if delivery.table.get(name) is not live:
        raise changed_error(name)
    if (remote := delivery.seek(name, start, positions)) is not None:
        await remote
