"""Finds one message by its id: ours, or the one its publisher gave.

In: an id as text. Out: the message with its place, from whichever tier holds it. Invariants: an id
of our own form that names no message may still be one that a publisher gave; ids are at most 255
bytes; what memory let go of is read from disk without blocking the loop. A publisher's id is looked
up in what is known for duplicates, whichever tier has the message, then in all that memory and disk
hold, newest first. Nothing names it once its message is in the cloud alone and the topic's window for
duplicates is over.
"""

import asyncio
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final, Literal

from msgspec import Struct

from sprawl._native import find_key, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, StoredMessage
from sprawl.errors import Expired, NotFound
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX

_NEWEST: Final = (1 << 63) - 1
"""Above every log position."""

_OURS: Final = re.compile(r"([a-z2-7]{13})-(0|[1-9][0-9]{0,3})-(0|[1-9][0-9]{0,18})", re.ASCII)

# Each look may go through all windows.
_WAITS_S: Final = (0.02, 0.08, 0.4)


class FoundMessage(Struct, frozen=True):
    """A stored message and where it lies; ``message_id`` is always ours."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: StoredMessage


async def await_message(engine: Engine, disk: DiskWaits, message_id: str) -> FoundMessage:
    """As ``find_message``, for whoever may have the receipt of another leader: word of it has half a second to come."""
    for wait_s in _WAITS_S:
        try:
            return await find_message(engine, disk, message_id)
        except NotFound:
            if engine.leads_all:
                raise
        await asyncio.sleep(wait_s)
    return await find_message(engine, disk, message_id)


async def find_message(engine: Engine, disk: DiskWaits, message_id: str) -> FoundMessage:
    """The message; NotFound when there is none of this id, Expired when it is gone by age.

    Raises Unavailable when it lies on a disk that cannot be read.
    """
    found = None
    if (ours := _OURS.fullmatch(message_id)) is not None:
        place = (ours[1], int(ours[2]), int(ours[3]))
        found = await _at(engine, disk, message_id, place)
    if (
        found is None
        and 0 < len(message_id.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX
    ):
        found = await _by_key(engine, disk, message_id)
    if found is None:
        raise NotFound(f"message {message_id[:64]!r} is not held here", code="message_not_found")
    return found


async def _by_key(engine: Engine, disk: DiskWaits, key: str) -> FoundMessage | None:
    """The newest message that a publisher gave this id and that can be read; Expired when all are gone."""
    expired = None
    async with aclosing(_places(engine, disk, key)) as places:
        async for place in places:
            try:
                if (found := await _at(engine, disk, key, place)) is not None:
                    return found
            except Expired as error:
                expired = expired or error
    if expired is not None:
        raise expired
    return None


async def _places(
    engine: Engine, disk: DiskWaits, key: str
) -> AsyncGenerator[tuple[str, int, int]]:
    if (known := engine.message_by_key(key)) is not None:
        yield known
    below_lsn = _NEWEST
    while (unindexed := engine.unindexed(below_lsn)) is not None:
        below_lsn, parts, keyed = unindexed
        places = await asyncio.to_thread(find_key, parts, keyed, key)
        for topic_id, partition, offset in reversed(places):
            yield topic_id_text(topic_id), partition, offset
    # Batches that got a window meanwhile are in one of these.
    below_lsn = _NEWEST
    while (found := await disk.find_key(key, below_lsn)) is not None:
        newest, below_lsn = found
        for topic_id, partition, offset in newest:
            yield topic_id_text(topic_id), partition, offset


async def _at(
    engine: Engine, disk: DiskWaits, message_id: str, place: tuple[str, int, int]
) -> FoundMessage | None:
    tier: Literal["memory", "disk", "cloud"] = "memory"
    try:
        stored = engine.message(*place)
        if isinstance(stored, tuple):
            page = await disk.page(stored)
            tier = "cloud" if page.is_cold else "disk"
            stored = engine.message(*place, page)
    except Expired as error:
        # The log speaks of an offset; who asks here knows a message.
        detail = f"message {message_id[:64]!r} is gone: {error.detail}"
        raise Expired(detail, code="message_expired") from error
    if stored is None:
        return None
    assert not isinstance(stored, tuple), "a page covers what it was read for"
    topic_id, partition, offset = place
    return FoundMessage(f"{topic_id}-{partition}-{offset}", partition, offset, tier, stored)
