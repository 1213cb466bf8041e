"""Reposition subscriptions.

These functions append to the log. Wait for ``DiskWaits.synced`` before reporting success.
"""

import asyncio
from contextlib import suppress

from sprawl._native import message_id_parse
from sprawl.broker.disk_waits import DiskWaits
from sprawl.delivery.rpc.messages import FlushDeadLetters, RejectedLetter
from sprawl.delivery.subscriptions.consumer import changed_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.delivery.subscriptions.positions import Offsets, PartitionOffsets, limit_positions
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import Conflict, Unavailable
from sprawl.limits import SHARD_READ_WAIT_S


async def flush_dead_letters(
    delivery: Subscriptions, name: str, before_seek: Offsets = ()
) -> list[RejectedLetter]:
    """Store the subscription's pending dead letters, on every node that serves it.

    Returns rejected ones, including the first of each partition. Raises NotFound, or Unavailable if
    the dead-letter topic cannot accept them now. Raises Conflict if a seek to ``before_seek`` would
    skip a rejected one.
    """
    live, broker = delivery.table.get(name), delivery.broker
    local = [] if broker is None else (await broker.serve_shard(live, FlushDeadLetters())).rejected
    rejected = [*local, *await delivery.flush_remote_dead_letters(live)]
    targets = {one[:2]: one[2] for one in before_seek}
    for letter in rejected:
        if (
            targets.get((letter.topic, letter.partition), 0)
            > message_id_parse(letter.message_id)[2]
        ):
            raise skipped_letter_error(letter)
    return rejected


def skipped_letter_error(letter: RejectedLetter) -> Conflict:
    """Build the error for a seek past a message whose dead letter was rejected."""
    _, _, offset, _ = message_id_parse(letter.message_id)
    return Conflict(
        f"this seek could discard message {letter.message_id}, which the dead-letter topic "
        f"rejects with {letter.code}; seek to offset {offset} or an earlier position, or first "
        "raise that topic's limits or change dead_letter",
        code="subscription_conflict",
    )


async def locate_delays(disk: DiskWaits, live: LiveSubscription) -> None:
    """Find the restored delayed messages of the local partitions, before a seek skips them.

    This only serves ``explain``, so it gives up if the log is too long or cannot be read.
    """
    page = None
    with suppress(TimeoutError, Unavailable):
        async with asyncio.timeout(SHARD_READ_WAIT_S):
            while not live.is_closed:
                is_done, want = live.native.locate_delays(page)
                if is_done:
                    return
                if want is None:
                    await asyncio.sleep(0)
                else:
                    page = await disk.page(want)


async def seek_subscription(
    delivery: Subscriptions, name: str, start: str | Offsets, ends: PartitionOffsets | None = None
) -> None:
    """Move a subscription to ``start`` on every node that serves it.

    With ``ends``, a seek to ``latest`` moves only those partitions, and to those offsets.
    A seek discards pending dead letters, so call ``flush_dead_letters`` first.
    """
    live = delivery.table.get(name)
    resolve = delivery.positions.resolve if ends is None else delivery.positions.resolve_all
    positions = await resolve(name, live.config, start)
    if delivery.table.get(name) is not live:
        raise changed_error(name)
    if ends is not None and positions is not None:
        positions = limit_positions([one for one in positions if one[1][0] in ends], ends)
        if remote_shards_of(live) is None:
            live.native.seek_to([position for _, position in positions])
            # The seek below then only stores the result.
            start = ()
    if (remote := delivery.seek(name, start, positions)) is not None:
        await remote
