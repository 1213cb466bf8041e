"""Look up a message in any tier, by its broker-assigned id or its publisher's id.

A publisher's id is an idempotency key or a ``sprawl-job-id`` header of at most 255 bytes, and may look
like a broker id. It is searched in memory and on disk, newest first, then in the saved indexes of
uploaded windows, and last in the deduplication state.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, Literal

from msgspec import Struct

from sprawl._native import Engine, KeyQuery, topic_id_parse, topic_id_text
from sprawl.broker.disk_waits import DiskWaits
from sprawl.client.job_ids import HISTORY_ORIGIN_HEADER
from sprawl.common.engine_types import StoredMessage
from sprawl.common.native_types import ReadRequest
from sprawl.errors import Expired, NotFound, Unavailable
from sprawl.limits import IDEMPOTENCY_KEY_BYTES_MAX, OFFSET_MAX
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


class ReplacedError(Expired):
    """The message was removed after a later publish had replaced it."""


class NoRecordError(NotFound):
    """The message id names an offset that exists, but has no record and never will."""


class FoundMessage(Struct, frozen=True):
    """A stored message and its location. ``message_id`` is always the broker-assigned id."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: StoredMessage

    @property
    def is_committed(self) -> bool:
        """Whether the message is not part of an open or aborted transaction."""
        return self.stored.get("hidden_by") not in _UNCOMMITTED_REASONS


Position = tuple[int, int, int]
"""A topic id, a partition and an offset."""

_Scan = Callable[[], Awaitable[list[Position]]]
TopicFilter = Callable[[str], bool]
KeySearch = Callable[[str, TopicFilter], Awaitable[FoundMessage | None]]
"""Finds the newest message with an idempotency key in the topics that the filter accepts."""


class SearchScope(Struct, frozen=True):
    """Where a request looks for a message.

    A message must be in ``topic``, if one is named. A publisher's id matches only in the topics that
    ``includes`` accepts, all of which match one of ``patterns``.
    """

    topic: str | None
    patterns: tuple[str, ...]
    includes: TopicFilter


def format_message_id(position: Position) -> str:
    """Return the broker-assigned id of the message at a position."""
    return f"{topic_id_text(position[0])}-{position[1]}-{position[2]}"


def is_valid_key(message_id: str) -> bool:
    """Return True if a publisher could have used the id as an idempotency key."""
    return 0 < len(message_id.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX


def message_not_found(message_id: str) -> NotFound:
    """Return the error for an id without a match."""
    return NotFound(f"message {message_id[:64]!r} was not found", code="message_not_found")


def topic_name(engine: Engine, topic_id: int) -> str | None:
    """Return the name of the topic with this id, or None if it is unknown."""
    return engine.topics.for_segment([topic_id])[0][1]


def existing_topic_name(engine: Engine, topic_id: int) -> str | None:
    """Return the name of the topic with this id, or None if it is unknown or deleted."""
    name = topic_name(engine, topic_id)
    # A deleted topic keeps its name, which may belong to another topic.
    topic = None if name is None else engine.topic_id_and_partitions(name)
    return name if topic and topic[0] == topic_id else None


def parse_message_id(message_id: str) -> Position | None:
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
    engine: Engine, find: Callable[[], Awaitable[FoundMessage]]
) -> FoundMessage:
    """Run a lookup by ``find_message``, retrying for half a second in case replication is lagging."""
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
    scope: SearchScope | None = None,
    *,
    includes_uncommitted: bool = False,
) -> FoundMessage:
    """Return the message with this id. ``search`` replaces the local search by idempotency key.

    Raises NotFound, Expired if it has aged out, or Unavailable if the disk cannot be read. Raises
    NotAllowed for a broker id in a topic that ``principal`` may not read, even if the message was
    removed. A message of an open or aborted transaction is found only with ``includes_uncommitted``.
    """
    found = None
    if (parsed := _MESSAGE_ID_PATTERN.fullmatch(message_id)) is not None:
        position = (parsed[1], int(parsed[2]), int(parsed[3]))
        # Only a reader of the topic may learn where it ends, or what was removed from it.
        topic = topic_name(engine, topic_id_parse(position[0]) or 0)
        if topic is not None and not (
            rights.may_read(principal, topic)
            or rights.may_read_outcomes(principal, topic)
            or rights.may_read_redriven(principal, topic)
        ):
            raise rights.forbidden(principal, f"read message {message_id!r}")
        try:
            found = await read_at(engine, disk, message_id, position)
        except Expired as error:
            if topic is None and not rights.may_read(principal, ">"):
                raise rights.forbidden(principal, f"read message {message_id!r}") from None
            if engine.settled.is_replaced(
                (topic_id_parse(position[0]) or 0, position[1]), position[2]
            ):
                detail = f"message {message_id} was replaced by a later publish with its id"
                raise ReplacedError(f"{detail}, and removed", code="message_expired") from None
            if not isinstance(error, _HiddenOffsetError):
                raise
            detail = (
                f"offset {position[2]} has no message: it is a transaction marker, "
                "or belonged to a transaction that was aborted, or its message was settled and removed"
            )
            raise NoRecordError(detail, code="message_not_found") from None
        if found is not None and not _may_read_message(engine, principal, found):
            raise rights.forbidden(principal, f"read message {message_id!r}")
        if found is not None and scope and scope.topic not in {None, found.stored["topic"]}:
            found = None
    if found is None and is_valid_key(message_id):
        search = search or partial(find_by_key, engine, disk)
        is_wanted = scope.includes if scope else partial(rights.may_read, principal)
        try:
            found = await search(message_id, is_wanted)
        except Expired:
            # The topic of an expired match is unknown, so it may be a forbidden one.
            if rights.may_read(principal, ">"):
                raise
    if found is None:
        raise message_not_found(message_id)
    reason = _UNCOMMITTED_REASONS.get(found.stored.get("hidden_by", ""))
    if reason is not None and not includes_uncommitted:
        raise NotFound(f"message {found.message_id} {reason}", code="message_not_found")
    return found


def _may_read_message(engine: Engine, principal: Principal | None, found: FoundMessage) -> bool:
    """Also allow a consumer its subscription's dead letters and history, of topics that it may read.

    It may read every redriven copy, which a pull would return too.
    """
    topic = found.stored["topic"]
    if rights.may_read(principal, topic) or rights.may_read_redriven(principal, topic):
        return True
    headers = dict(found.stored["headers"])
    source = headers.get("dead-letter-topic")
    if source is None and (origin := parse_message_id(str(headers.get(HISTORY_ORIGIN_HEADER)))):
        source = topic_name(engine, origin[0])
    is_readable = isinstance(source, str) and rights.may_read(principal, source)
    return is_readable and rights.may_read_outcomes(principal, topic)


async def find_by_key(
    engine: Engine, disk: DiskWaits, key: str, is_wanted: TopicFilter, scan: _Scan | None = None
) -> FoundMessage | None:
    """Return the newest local message with the idempotency key ``key`` in a wanted topic, or None.

    ``scan`` runs if the indexes have no such message. Raises Expired if all matches have expired.
    """
    expired = None
    async with aclosing(positions_of_key(engine, disk, key, scan)) as groups:
        async for group in groups:
            newest: dict[tuple[int, int], FoundMessage] = {}
            for position in sorted(group, reverse=True):
                if position[:2] in newest:
                    continue
                try:
                    if found := await read_match(engine, disk, key, position, is_wanted):
                        newest[position[:2]] = found
                except Expired as error:
                    expired = expired or error
            if newest:
                return max(newest.values(), key=lambda one: one.stored["append_ns"])
    if expired is not None:
        raise expired
    return None


async def search_index(
    engine: Engine, disk: DiskWaits, query: KeyQuery
) -> AsyncGenerator[Sequence[Position]]:
    """Yield the local matches of a query in unordered groups, newest group first, with repeats."""
    below_lsn = _LSN_MAX
    while (unindexed := engine.dedup.unindexed(query, below_lsn)) is not None:
        below_lsn = unindexed.first_lsn
        yield await asyncio.to_thread(unindexed.find, query)
    # Start from the top again, to cover batches that were indexed during the scan above.
    below_lsn = _LSN_MAX
    while (found := await disk.find_key(query, below_lsn)) is not None:
        positions, below_lsn = found
        yield positions


async def positions_of_key(
    engine: Engine, disk: DiskWaits, key: str, scan: _Scan | None = None
) -> AsyncGenerator[Sequence[Position]]:
    """Like ``search_index``, for the messages with a publisher's id, including removed ones."""
    async with aclosing(search_index(engine, disk, KeyQuery.messages(key))) as groups:
        async for group in groups:
            yield group
    # A checkpoint is complete before its window loses a key, so search it after the windows.
    yield await disk.find_checkpointed_key(key)
    # Without a disk tier, only this table has the keys of evicted messages.
    if (known := engine.partitions.message_by_key(key)) is not None:
        yield [(topic_id_parse(known[0]) or 0, known[1], known[2])]
    if scan is not None:
        yield await scan()


async def read_match(
    engine: Engine, disk: DiskWaits, key: str, position: Position, is_wanted: TopicFilter
) -> FoundMessage | None:
    """Return the match of a key if it is stored here in a wanted topic. Raises Expired."""
    topic_id, partition, offset = position
    if (topic := topic_name(engine, topic_id)) is None or not is_wanted(topic):
        return None
    try:
        return await read_at(engine, disk, key, (topic_id_text(topic_id), partition, offset))
    except Unavailable as error:
        # The slot has left this node, and its leader is searched too.
        if error.code != "no_leader":
            raise
        return None


async def read_at(
    engine: Engine,
    disk: DiskWaits,
    message_id: str,
    position: tuple[str, int, int],
    *,
    with_headers: bool = True,
) -> FoundMessage | None:
    """Return the message at (topic id, partition, offset), or None if the topic lacks it.

    A Kafka record can have millions of headers, so omit them if they are not needed.
    Raises Expired, naming ``message_id``, if it was removed.
    """
    tier: Literal["memory", "disk", "cloud"] = "memory"
    try:
        stored = engine.partitions.message(*position, with_headers=with_headers)
        if isinstance(stored, ReadRequest):
            page = await disk.page(stored)
            tier = "cloud" if page.is_cold else "disk"
            stored = engine.partitions.message(*position, page, with_headers=with_headers)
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
