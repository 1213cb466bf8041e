"""Reposition subscriptions.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

from sprawl._native import message_id_parse
from sprawl.delivery.subscriptions.consumer import changed_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.positions import Offsets
from sprawl.errors import Conflict


async def flush_dead_letters(
    delivery: Subscriptions, name: str, before_seek: str | Offsets = ()
) -> None:
    """Store the subscription's pending dead letters, on every node that serves it.

    Raises NotFound, or Unavailable if the dead-letter topic cannot accept them now. Raises Conflict
    if it rejects one that a seek to ``before_seek`` might discard. A seek to ``earliest``, or to the
    message's offset or a lower one, delivers it again.
    """
    live = delivery.table.get(name)
    local = [] if delivery.broker is None else await delivery.broker.flush_dead_letters(live)
    targets = {} if isinstance(before_seek, str) else {one[:2]: one[2] for one in before_seek}
    may_skip_any = isinstance(before_seek, str) and before_seek != "earliest"
    # The first rejected message of each partition is among these.
    for letter in (*local, *await delivery.flush_remote_dead_letters(live)):
        _, _, offset, _ = message_id_parse(letter.message_id)
        if may_skip_any or targets.get((letter.topic, letter.partition), 0) > offset:
            raise Conflict(
                f"this seek could discard message {letter.message_id}, which the dead-letter topic "
                f"rejects with {letter.code}; seek to earliest or to offset {offset}, or first "
                "raise that topic's limits or change dead_letter",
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
