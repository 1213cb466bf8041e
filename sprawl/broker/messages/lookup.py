"""Look up a message in any tier, by its broker-assigned id or its publisher's id.

A publisher's id is an idempotency key of at most 255 bytes, and may look like a broker id. It is
searched in the deduplication index, then in memory and on disk, newest first, and last in the
deduplication checkpoints. It cannot be found once the message is only in the cloud tier and the
deduplication window has passed.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Final, Literal

from msgspec import Struct

from sprawl._native import find_key, topic_id_parse, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, StoredMessage
from sprawl.errors import Expired, NotFound, Unavailable
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX, OFFSET_MAX
from sprawl.native_types import ReadRequest
from sprawl.security import rights
from sprawl.security.principal import Principal

_LSN_MAX: Final = (1 << 63) - 1
"""A log position greater than any real one."""

_MESSAGE_ID_PATTERN: Final = re.compile(
    r"([a-z2-7]{13})-(0|[1-9][0-9]{0,3})-(0|[1-9][0-9]{0,18})", re.ASCII
)

# Retry only a few times, because each attempt may scan all log windows.
_RETRY_DELAYS_S: Final = (0.02, 0.08, 0.4)
_UNCOMMITTED_REASONS: Final = {
    "open_transaction": "belongs to a transaction that is still open",
    "aborted_transaction": "belongs to a transaction that was aborted",
}


class _HiddenOffsetError(Expired):
    """An offset without a record, which a transaction may explain."""


class FoundMessage(Struct, frozen=True):
    """A stored message and its location. ``message_id`` is always the broker-assigned id."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: StoredMessage


TopicFilter = Callable[[str], bool]
KeySearch = Callable[[str, TopicFilter], Awaitable[FoundMessage | None]]
"""Finds the newest message with an idempotency key in the topics that the filter accepts."""


def parse_message_id(message_id: str) -> tuple[int, int, int] | None:
    """Return the topic id, partition and offset in a broker-assigned id, or None."""
    parsed = _MESSAGE_ID_PATTERN.fullmatch(message_id)
    if parsed is None or (topic_id := topic_id_parse(parsed[1])) is None:
        return None
    return (topic_id, int(parsed[2]), int(parsed[3])) if int(parsed[3]) <= OFFSET_MAX else None


def incomplete_search_error() -> Unavailable:
    """Return the error for a miss that does not prove that the message is absent."""
    detail = "some partitions have no current replica and could not be searched; retry the request"
    return Unavailable(detail, code="no_leader", retry_after_s=1)


async def await_message(
    engine: Engine,
    disk: DiskWaits,
    message_id: str,
    principal: Principal | None = None,
    search: KeySearch | None = None,
    *,
    includes_uncommitted: bool = False,
) -> FoundMessage:
    """Call ``find_message``, retrying for half a second in case replication is lagging."""
    find = partial(
        find_message,
        engine,
        disk,
        message_id,
        principal,
        search,
        includes_uncommitted=includes_uncommitted,
    )
    for wait_s in _RETRY_DELAYS_S:
        is_current = engine.has_all_metadata
        try:
            return await find()
        except NotFound:
            if engine.leads_all:
                if is_current:
                    raise
                raise incomplete_search_error() from None
        await asyncio.sleep(wait_s)
    return await find()


async def find_message(
    engine: Engine,
    disk: DiskWaits,
    message_id: str,
    principal: Principal | None = None,
    search: KeySearch | None = None,
    *,
    includes_uncommitted: bool = False,
) -> FoundMessage:
    """Return the message with this id. ``search`` replaces the local search by idempotency key.

    Raises NotFound, Expired if it has aged out, or Unavailable if the disk cannot be read. Raises
    NotAllowed for a broker id in a topic that ``principal`` may not read. A message of an open or
    aborted transaction is found only with ``includes_uncommitted``.
    """
    found = None
    if (parsed := _MESSAGE_ID_PATTERN.fullmatch(message_id)) is not None:
        position = (parsed[1], int(parsed[2]), int(parsed[3]))
        try:
            found = await read_at(engine, disk, message_id, position)
        except _HiddenOffsetError:
            detail = (
                f"offset {position[2]} has no message: it is a transaction marker, "
                "or belonged to a transaction that was aborted"
            )
            raise NotFound(detail, code="message_not_found") from None
        if found is not None and not rights.may_read(principal, found.stored["topic"]):
            raise rights.forbidden(principal, f"read message {message_id!r}")
    if (
        found is None
        and 0 < len(message_id.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX
    ):
        search = search or partial(find_by_key, engine, disk)
        try:
            found = await search(message_id, partial(rights.may_read, principal))
        except Expired:
            # The topic of an expired match is unknown, so it may be a forbidden one.
            if rights.may_read(principal, ">"):
                raise
    if found is None:
        raise NotFound(f"message {message_id[:64]!r} was not found", code="message_not_found")
    reason = _UNCOMMITTED_REASONS.get(found.stored.get("hidden_by", ""))
    if reason is not None and not includes_uncommitted:
        raise NotFound(f"message {found.message_id} {reason}", code="message_not_found")
    return found


async def find_by_key(
    engine: Engine, disk: DiskWaits, key: str, may_read: TopicFilter
) -> FoundMessage | None:
    """Return the newest readable local message with the idempotency key ``key``, or None.

    Raises Expired if all matches have expired.
    """
    expired = None
    async with aclosing(_positions_of_key(engine, disk, key)) as positions:
        async for position in positions:
            try:
                found = await read_at(engine, disk, key, position)
                if found is not None and may_read(found.stored["topic"]):
                    return found
            except Expired as error:
                expired = expired or error
            except Unavailable as error:
                # The slot has left this node, and its leader is searched too.
                if error.code != "no_leader":
                    raise
    if expired is not None:
        raise expired
    return None


async def _positions_of_key(
    engine: Engine, disk: DiskWaits, key: str
) -> AsyncGenerator[tuple[str, int, int]]:
    if (known := engine.message_by_key(key)) is not None:
        yield known
    below_lsn = _LSN_MAX
    while (unindexed := engine.unindexed(below_lsn)) is not None:
        below_lsn, parts, keyed = unindexed
        positions = await asyncio.to_thread(find_key, parts, keyed, key)
        for topic_id, partition, offset in reversed(positions):
            yield topic_id_text(topic_id), partition, offset
    # Start from the top again, to cover batches that were indexed during the scan above.
    below_lsn = _LSN_MAX
    while (found := await disk.find_key(key, below_lsn)) is not None:
        newest, below_lsn = found
        for topic_id, partition, offset in newest:
            yield topic_id_text(topic_id), partition, offset
    # A checkpoint is complete before its window loses a key, so search the checkpoints last.
    for topic_id, partition, offset in await disk.find_checkpointed_key(key):
        yield topic_id_text(topic_id), partition, offset


async def read_at(
    engine: Engine, disk: DiskWaits, message_id: str, position: tuple[str, int, int]
) -> FoundMessage | None:
    """Return the message at (topic id, partition, offset), or None if the topic lacks it.

    Raises Expired, naming ``message_id``, if it was removed.
    """
    tier: Literal["memory", "disk", "cloud"] = "memory"
    try:
        stored = engine.message(*position)
        if isinstance(stored, ReadRequest):
            page = await disk.page(stored)
            tier = "cloud" if page.is_cold else "disk"
            stored = engine.message(*position, page)
    except Expired as error:
        # The engine's error names an offset, but the caller asked for a message id.
        detail = f"message {message_id[:64]!r} has expired: {error.detail}"
        raise Expired(detail, code="message_expired") from error
    if stored is None:
        return None
    if stored == "hidden":
        # A caller that knows of a message at this offset treats it as removed.
        raise _HiddenOffsetError(f"message {message_id[:64]!r} has expired", code="message_expired")
    assert not isinstance(stored, ReadRequest), "the page must contain the requested offset"
    topic_id, partition, offset = position
    return FoundMessage(f"{topic_id}-{partition}-{offset}", partition, offset, tier, stored)
