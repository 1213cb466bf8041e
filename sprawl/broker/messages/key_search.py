"""Find a message by its idempotency key on all leaders, because a key names no partition."""

import asyncio
from typing import Final, Literal, cast

import msgspec
from msgspec import Struct

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, StoredMessage
from sprawl.broker.messages.lookup import (
    FoundMessage,
    TopicFilter,
    find_by_key,
    incomplete_search_error,
)
from sprawl.cluster.reads.messages import Search, decode, encode
from sprawl.cluster.reads.partitions import Partitions
from sprawl.cluster.view import ClusterView
from sprawl.errors import Expired, SprawlError


class _Match(Struct, frozen=True):
    """A ``FoundMessage`` as it is decoded."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: dict[str, object]


_RESPONSE_DECODER: Final[msgspec.msgpack.Decoder[_Match | None]] = msgspec.msgpack.Decoder(
    _Match | None
)


async def serve_search(engine: Engine, disk: DiskWaits, request: Search) -> bytes:
    """Search this node's replicas for a peer. Raises Expired if all matches have expired.

    Without a match, raises Unavailable until the leader of every slot has committed its earlier
    epochs. Before that, acknowledged messages can be invisible.
    """
    key, excluded = request.idempotency_key, request.excluded
    is_current = engine.has_all_metadata
    found = await find_by_key(engine, disk, key, lambda topic: topic not in excluded)
    if found is None and not is_current:
        raise incomplete_search_error()
    return encode(found)


async def search_cluster(
    partitions: Partitions, cluster: ClusterView, key: str, may_read: TopicFilter
) -> FoundMessage | None:
    """Return the newest readable message with idempotency key ``key``, or None.

    Without a match, raises Unavailable if some slot could not be searched, or else Expired if
    a match has expired.
    """
    found: list[FoundMessage] = []
    expired: list[Expired] = []
    searched: set[str] = set()

    async def ask(node_id: str) -> None:
        try:
            if (match := await _search_node(partitions, node_id, key, may_read)) is not None:
                found.append(match)
        except Expired as error:
            expired.append(error)
        except SprawlError:
            return
        searched.add(node_id)

    slots = cluster.slots()
    await asyncio.gather(
        *map(ask, {slot.leader or partitions.node_id for slot in slots} | {partitions.node_id})
    )
    if found:
        return max(found, key=lambda match: match.stored["append_ns"])
    if any(searched.isdisjoint(slot.in_sync) for slot in slots):
        raise incomplete_search_error()
    if expired:
        raise expired[0]
    return None


async def _search_node(
    partitions: Partitions, node_id: str, key: str, may_read: TopicFilter
) -> FoundMessage | None:
    """Repeat the search without each forbidden topic, so that access rules are applied here."""
    excluded: frozenset[str] = frozenset()
    while match := decode(
        _RESPONSE_DECODER, await partitions.search(node_id, Search(key, excluded))
    ):
        stored = cast("StoredMessage", match.stored)
        if may_read(stored["topic"]):
            return FoundMessage(match.message_id, match.partition, match.offset, match.tier, stored)
        excluded |= {stored["topic"]}
    return None
