"""Find messages by their idempotency key on all leaders, because a key names no partition."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import Literal, cast

from msgspec import Struct
from msgspec.msgpack import encode
from msgspec.structs import replace

from sprawl._native import Engine, pattern_covers, pattern_matches
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.lookup import (
    FoundMessage,
    Position,
    TopicFilter,
    await_message,
    find_by_key,
    find_message,
    format_message_id,
    incomplete_search_error,
    positions_of_key,
    read_match,
    topic_name,
)
from sprawl.broker.node_view import NodeView
from sprawl.broker.search.cloud_scan import CloudKeyScan
from sprawl.broker.search.job_records import JobRecords, find_local_records
from sprawl.broker.topics.names import subscribed_names
from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.cluster.reads.messages import Search
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import StoredMessage
from sprawl.errors import Conflict, Expired, SprawlError
from sprawl.limits import KEY_MATCHES_MAX
from sprawl.rpc.request import decode_message


class KeyMatch(Struct, frozen=True, array_like=True):
    """A message with the requested key. ``append_ns`` is 0 if the message has been removed."""

    message_id: str
    topic: str
    append_ns: int
    is_job_id: bool = False
    """Whether it matched by its ``sprawl-job-id``, which the messages of one job share."""


class _Newest(Struct, frozen=True):
    """A ``FoundMessage`` as it is decoded."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: dict[str, object]


_Response = _Newest | list[KeyMatch] | None


class MessageSearch(Struct, frozen=True):
    """Searches the cluster, and serves the searches of peers.

    ``patterns`` limit the topics that the nodes read, and enable the scan of the cloud tier. The
    ``is_wanted`` filter, which includes the access rules, is applied on this node.
    """

    engine: Engine
    disk: DiskWaits
    view: NodeView
    partitions: Partitions | None
    cloud: CloudKeyScan

    async def find_newest(
        self, key: str, is_wanted: TopicFilter, patterns: tuple[str, ...] | None = None
    ) -> FoundMessage | None:
        """Return the newest message with idempotency key ``key``, or None.

        Without a match, raises Unavailable if some slot could not be searched, Conflict if the scan
        of the cloud tier did not finish, or else Expired if a match has expired.
        """
        request = Search(key, frozenset(), patterns)
        if self.partitions is None or self.engine.leads_all:
            return await self._find_local(request, is_wanted)
        found: list[FoundMessage] = []

        async def ask(node_id: str) -> None:
            narrowed = request
            while isinstance(match := await self._send(node_id, narrowed), FoundMessage):
                if is_wanted(match.stored["topic"]):
                    found.append(match)
                    return
                narrowed = _excluding(narrowed, match)

        errors = await self._ask_leaders(ask)
        if found:
            return max(found, key=lambda match: match.stored["append_ns"])
        _raise_first(errors, Conflict)
        searched = _searched_nodes(errors)
        if any(searched.isdisjoint(slot.in_sync) for slot in self.view.cluster.slots()):
            raise incomplete_search_error()
        _raise_first(errors, Expired)
        return None

    async def list_matches(
        self, key: str, is_wanted: TopicFilter, patterns: tuple[str, ...]
    ) -> list[KeyMatch]:
        """Return the last matches of every partition, newest first.

        Raises Unavailable unless the search was complete.
        """
        return await complete_search(partial(self._list_matches, key, is_wanted, patterns))

    async def _list_matches(
        self, key: str, is_wanted: TopicFilter, patterns: tuple[str, ...]
    ) -> list[KeyMatch]:
        found: list[KeyMatch] = []

        async def ask(node_id: str) -> None:
            request = Search(key, frozenset(), patterns, lists_matches=True)
            found.extend(cast("list[KeyMatch]", await self._send(node_id, request)))

        if self.partitions is None or self.engine.leads_all:
            found = await self._list_local(key, is_wanted)
        else:
            errors = await self._ask_leaders(ask)
            _raise_first(errors, Conflict)
            if not {slot.leader for slot in self.view.cluster.slots()} <= _searched_nodes(errors):
                raise incomplete_search_error()
        found.sort(key=attrgetter("append_ns"))
        unique = {one.message_id: one for one in found if is_wanted(one.topic)}
        return sorted(unique.values(), key=attrgetter("append_ns"), reverse=True)

    async def find_job_records(
        self, job_id: str, patterns: tuple[str, ...] | None, published_ns: int | None = None
    ) -> JobRecords:
        """Return the indexed records of the jobs with an id.

        ``patterns`` limit the topics of the jobs, not those of their records. With ``published_ns``,
        also scan the cloud tier for the jobs from that time on, and raise Conflict at its time limit.
        """
        request = Search(
            job_id, frozenset(), patterns, finds_job_records=True, published_ns=published_ns
        )
        partitions = self.partitions
        if partitions is None or self.engine.leads_all:
            return await self._find_local_records(request)
        responses: dict[str, JobRecords] = {}

        async def ask(node_id: str) -> None:
            response = await partitions.search(node_id, request)
            responses[node_id] = decode_message(response, JobRecords)

        _raise_first(await self._ask_leaders(ask), Conflict)
        unique = {one.record_id: one for some in responses.values() for one in some.records}
        slots = self.view.cluster.slots()
        return JobRecords(
            [*unique.values()],
            is_complete=not any(responses.keys().isdisjoint(slot.in_sync) for slot in slots),
            is_current=all(some.is_current for some in responses.values()),
            unindexed_until_ns=max(
                (some.unindexed_until_ns for some in responses.values()), default=0
            ),
        )

    async def find_at_leader(self, message_id: str, slot: int) -> FoundMessage:
        """Read a message that this node does not store. Raises as ``find_message`` does."""
        if (leader := self.view.cluster.slots([slot])[0].leader) is None:
            raise incomplete_search_error()
        found = await self._send(leader, Search(message_id, frozenset(), is_broker_id=True))
        assert isinstance(found, FoundMessage), "a miss is an error"
        return found

    async def serve(self, request: Search) -> bytes:
        """Search this node's replicas for a peer. Raises Expired if all matches have expired.

        Without a match, raises Unavailable until the leader of every slot has committed its earlier
        epochs. Before that, acknowledged messages can be invisible.
        """
        is_wanted, is_current = partial(_is_requested, request), self.engine.has_all_metadata
        if request.is_broker_id:
            message_id = request.idempotency_key
            find = partial(
                find_message, self.engine, self.disk, message_id, includes_uncommitted=True
            )
            return encode(await await_message(self.engine, find))
        if request.finds_job_records:
            return encode(await self._find_local_records(request))
        if request.lists_matches:
            return encode(await self._list_local(request.idempotency_key, is_wanted))
        found = await self._find_local(request, is_wanted)
        if found is None and not is_current:
            raise incomplete_search_error()
        return encode(found)

    async def _find_local_records(self, request: Search) -> JobRecords:
        job_id, is_wanted = request.idempotency_key, partial(_is_requested, request)
        is_current, until_ns = self.engine.has_all_metadata, await self.cloud.unindexed_until_ns()
        scanned = []
        if (from_ns := request.published_ns) is not None:
            scanned = await self.cloud.find_job_records(job_id, is_wanted, from_ns, until_ns)
        records = await find_local_records(self.engine, self.disk, job_id, is_wanted, scanned)
        return JobRecords(records, is_current=is_current, unindexed_until_ns=until_ns)

    async def _find_local(self, request: Search, is_wanted: TopicFilter) -> FoundMessage | None:
        key = request.idempotency_key
        scan = None if request.patterns is None else partial(self.cloud.find, key, is_wanted)
        return await find_by_key(self.engine, self.disk, key, is_wanted, scan)

    async def _list_local(self, key: str, is_wanted: TopicFilter) -> list[KeyMatch]:
        if not self.engine.has_all_metadata:
            raise incomplete_search_error()
        groups = positions_of_key(self.engine, self.disk, key)
        indexed = {position async for group in groups for position in group}
        found = await self._read_matches(key, indexed, is_wanted)
        matched = {one.topic for one in found if one.append_ns}
        older = await self.cloud.find(key, lambda topic: topic not in matched and is_wanted(topic))
        return found + await self._read_matches(key, set(older), is_wanted)

    async def _read_matches(
        self, key: str, positions: set[Position], is_wanted: TopicFilter
    ) -> list[KeyMatch]:
        matches, counts = [], Counter[tuple[int, int]]()
        for position in sorted(positions, reverse=True):
            counts[position[:2]] += 1
            if counts[position[:2]] > KEY_MATCHES_MAX:
                continue
            try:
                found = await read_match(self.engine, self.disk, key, position, is_wanted)
            except Expired:
                if (topic := topic_name(self.engine, position[0])) is not None:
                    matches.append(KeyMatch(format_message_id(position), topic, 0))
            else:
                if found is not None and found.is_committed:
                    matches.append(_as_match(found, key))
        return matches

    async def _ask_leaders(
        self, ask: Callable[[str], Awaitable[None]]
    ) -> dict[str, SprawlError | None]:
        """Run ``ask`` for this node and every leader, and return each node's error, if any."""
        assert self.partitions is not None
        own_id = self.partitions.node_id
        node_ids = {own_id, *(slot.leader or own_id for slot in self.view.cluster.slots())}
        errors: dict[str, SprawlError | None] = dict.fromkeys(node_ids)

        async def run(node_id: str) -> None:
            try:
                await ask(node_id)
            except SprawlError as error:
                errors[node_id] = error

        await asyncio.gather(*map(run, node_ids))
        return errors

    async def _send(self, node_id: str, request: Search) -> FoundMessage | list[KeyMatch] | None:
        assert self.partitions is not None
        found: _Response = decode_message(await self.partitions.search(node_id, request), _Response)  # type: ignore[arg-type]
        if not isinstance(found, _Newest):
            return found
        stored = cast("StoredMessage", found.stored)
        return FoundMessage(found.message_id, found.partition, found.offset, found.tier, stored)


async def complete_search[T](search: Callable[[], Awaitable[T]]) -> T:
    """Run a search until it ends or the caller cancels it.

    A scan of the cloud tier stops at a time limit, so that it does not outlast the request to a peer.
    """
    while True:
        try:
            return await search()
        except Conflict as error:
            if error.code != "search_limit_exceeded":
                raise


def _is_requested(request: Search, topic: str) -> bool:
    patterns, names = request.patterns, subscribed_names(topic)
    return topic not in request.excluded and (
        patterns is None
        or any(pattern_matches(one, name) for one in patterns for name in names)
        # The patterns may be a caller's rights, which can end in a prefix.
        or any(pattern_covers(one, topic) for one in patterns)
    )


def _excluding(request: Search, found: FoundMessage) -> Search:
    return replace(request, excluded=request.excluded | {found.stored["topic"]})


def _as_match(found: FoundMessage, key: str) -> KeyMatch:
    stored = found.stored
    is_job_id = (JOB_ID_HEADER, key) in stored["headers"]
    return KeyMatch(found.message_id, stored["topic"], stored["append_ns"], is_job_id)


def _searched_nodes(errors: dict[str, SprawlError | None]) -> set[str]:
    return {node_id for node_id, error in errors.items() if isinstance(error, Expired | None)}


def _raise_first(errors: dict[str, SprawlError | None], kind: type[SprawlError]) -> None:
    for error in errors.values():
        if isinstance(error, kind):
            raise error
