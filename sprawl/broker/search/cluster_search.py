"""Ask every leader for the records of an id, because an id names no partition."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Final, Literal, cast

from msgspec import Struct
from msgspec.msgpack import encode
from msgspec.structs import replace

from sprawl._native import pattern_covers, pattern_matches
from sprawl.broker.messages.lookup import (
    FoundMessage,
    TopicFilter,
    await_message,
    existing_topic_name,
    find_message,
    incomplete_search_error,
    parse_message_id,
)
from sprawl.broker.node_view import NodeView
from sprawl.broker.search.cloud_scan import CLOCK_SKEW_NS, CloudKeyScan
from sprawl.broker.search.job_records import JobRecord, JobRecords
from sprawl.broker.search.local_search import LocalSearch
from sprawl.broker.topics.lookup import find_topic
from sprawl.broker.topics.names import subscribed_names
from sprawl.client.job_ids import JOB_ID_HEADER, REDRIVE_ORIGIN_HEADER
from sprawl.cluster.reads.messages import Search
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import StoredMessage
from sprawl.common.features import Feature
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.errors import Conflict, Expired, NotFound, SprawlError, Unavailable
from sprawl.rpc.request import decode_message

_NO_TOPICS: Final = frozenset[str]()


class _Message(Struct, frozen=True):
    """A ``FoundMessage`` as it is decoded."""

    message_id: str
    partition: int
    offset: int
    tier: Literal["memory", "disk", "cloud"]
    stored: dict[str, object]


class MessageSearch:
    """Searches the cluster, and serves the searches of peers.

    ``patterns`` limit the topics of the jobs or messages, not those of their records.
    """

    def __init__(
        self, local: LocalSearch, cloud: CloudKeyScan, view: NodeView, partitions: Partitions | None
    ) -> None:
        self.cloud: Final = cloud
        self._local: Final = local
        self._engine: Final = local.engine
        self._view: Final = view
        self._partitions: Final = partitions
        self._leaders: tuple[int, set[str | None]] = 0, set()

    @property
    def is_local(self) -> bool:
        """Whether this node leads every slot."""
        return self._partitions is None or self._engine.leads_all

    async def find_records(
        self,
        job_id: str,
        patterns: tuple[str, ...] | None,
        published_ns: int | None = None,
        *,
        confirms_removed: bool = False,
        newest: tuple[str, int] | None = None,
        publisher: int = 0,
        slots: Collection[int] | None = None,
    ) -> JobRecords:
        """Return the indexed records of the jobs with an id, from the leaders of ``slots`` or of all.

        With ``published_ns``, also scan the cloud tier for the jobs from that time on, and raise
        Conflict at the scan's time limit.
        """
        request = Search(
            job_id,
            _NO_TOPICS,
            patterns,
            finds_job_records=True,
            published_ns=published_ns,
            omits_messages=True,
            confirms_removed=confirms_removed,
            publisher=publisher,
            newest=newest,
        )
        if self.is_local:
            return await self._find_local_records(request)
        leaders = self._leaders_of(slots)
        responses, _ = await self._ask(leaders, partial(self._request_records, request))
        found = responses.values()
        has_all_leaders = leaders <= responses.keys()
        if not has_all_leaders and slots is not None:
            return await self.find_records(job_id, patterns, published_ns)
        records = {one.record_id: one for some in found for one in some.records}
        if job_id not in records and not self._view.cluster.supports(Feature.JOB_PUBLISHERS):
            records |= await self._read_as_record(job_id, request)
        return JobRecords(
            [*records.values()],
            is_complete=has_all_leaders or self._covers_all_slots(responses),
            is_current=all(some.is_current for some in found),
            unindexed_until_ns=max((some.unindexed_until_ns for some in found), default=0),
            removed=sorted({one for some in found for one in some.removed}),
            has_all_leaders=has_all_leaders,
        )

    async def find_records_since(self, origin: str, published_ns: int) -> JobRecords:
        """Return the records of the job with a broker id, also those that need a scan."""
        found = await self.find_records(origin, None)
        if needs_scan(found, published_ns):
            return await self.find_records(origin, None, published_ns)
        return found

    async def find_local(
        self, record_id: str, topic: str, published_ns: int | None = None
    ) -> JobRecords:
        """Like ``find_records``, for the messages of one topic that this node leads."""
        request = Search(record_id, _NO_TOPICS, (topic,), published_ns=published_ns)
        return await self._find_local_records(request)

    async def find_newest(
        self, key: str, is_wanted: TopicFilter, patterns: tuple[str, ...] | None = None
    ) -> FoundMessage | None:
        """Return the newest message with a publisher's id, or None. ``patterns`` enable the scan.

        Without a match, raises Unavailable if some slot could not be searched, Conflict if the scan
        of the cloud tier did not finish, or else Expired if a match has expired.
        """
        request = Search(key, _NO_TOPICS, patterns)
        if self.is_local:
            return await self._find_local_message(request, is_wanted)

        async def ask(node_id: str) -> FoundMessage | None:
            narrowed = request
            while (match := await self._request_message(node_id, narrowed)) is not None:
                if is_wanted(topic := match.stored["topic"]):
                    break
                narrowed = replace(narrowed, excluded=narrowed.excluded | {topic})
            return match

        responses, errors = await self._ask(self._leaders_of(None), ask, is_hit_enough=True)
        if found := [one for one in responses.values() if one is not None]:
            return max(found, key=lambda match: match.stored["append_ns"])
        expired = {node_id: one for node_id, one in errors.items() if isinstance(one, Expired)}
        if not self._covers_all_slots([*responses, *expired]):
            raise incomplete_search_error()
        if expired:
            raise next(iter(expired.values()))
        return None

    async def read(self, message_id: str) -> FoundMessage:
        """Read the message with a broker id, here or at its leader. Raises as ``find_message`` does."""
        try:
            return await self._read_local(message_id)
        except Unavailable as error:
            topic_id, partition, _ = parse_message_id(message_id) or (0, 0, 0)
            topic = existing_topic_name(self._engine, topic_id)
            if error.code != "no_leader" or topic is None or self.is_local:
                raise
        slot = find_topic(self._engine, topic)["partitions"][partition]["slot"]
        if (leader := self._view.cluster.slots([slot])[0].leader) is None:
            raise incomplete_search_error()
        found = await self._request_message(
            leader, Search(message_id, _NO_TOPICS, is_broker_id=True)
        )
        assert found is not None, "a miss is an error"
        return found

    async def serve(self, request: Search) -> bytes:
        """Search this node's replicas for a peer. Raises Expired if all matches have expired.

        Without a match, raises Unavailable until the leader of every slot has committed its earlier
        epochs. Before that, acknowledged messages can be invisible.
        """
        is_current = self._engine.has_all_metadata
        if request.is_broker_id:
            return encode(await self._read_local(request.idempotency_key))
        if request.finds_job_records:
            found = await self._find_local_records(request)
            if not request.omits_messages:
                found.records[:] = await self._with_messages(found.records)
            return encode(found)
        if request.lists_matches:
            if not is_current:
                raise incomplete_search_error()
            return encode(await self._list_matches(request))
        message = await self._find_local_message(request, partial(_is_requested, request))
        if message is None and not is_current:
            raise incomplete_search_error()
        return encode(message)

    async def _read_local(self, message_id: str) -> FoundMessage:
        engine, disk = self._engine, self._local.disk
        find = partial(find_message, engine, disk, message_id, includes_uncommitted=True)
        return await await_message(engine, find)

    async def _find_local_records(self, request: Search) -> JobRecords:
        job_id, is_current = request.idempotency_key, self._engine.has_all_metadata
        until_ns, scanned = await self.cloud.unindexed_until_ns(), []
        if (from_ns := request.published_ns) is not None:
            is_wanted = partial(_is_requested, request)
            scanned = await self.cloud.find_job_records(job_id, is_wanted, from_ns, until_ns)
        found = await self._local.find(request, scanned)
        removed = found.removed
        if request.confirms_removed:
            removed = await self._local.confirm(job_id, removed, request.newest)
        return JobRecords(found.records, True, is_current and found.is_current, until_ns, removed)

    async def _find_local_messages(
        self, request: Search, is_wanted: TopicFilter
    ) -> tuple[list[JobRecord], list[tuple[str, str]]]:
        """Return the stored messages with a publisher's id, newest first, and the removed ones."""

        async def find(*, scans: bool) -> tuple[list[JobRecord], list[tuple[str, str]]]:
            scanned = await self.cloud.find(key, is_wanted) if scans else []
            found = await self._local.find(request, scanned)
            records, removed = found.records, found.removed
            messages = [one for one in records if one.kind == "message" and is_wanted(one.topic)]
            # A broker id is looked up separately, with other rights.
            messages = [one for one in messages if one.record_id != key]
            messages.sort(key=attrgetter("append_ns"), reverse=True)
            return messages, [one for one in removed if is_wanted(one[1])]

        key = request.idempotency_key
        found = await find(scans=False)
        return found if found[0] or request.patterns is None else await find(scans=True)

    async def _find_local_message(
        self, request: Search, is_wanted: TopicFilter
    ) -> FoundMessage | None:
        key = request.idempotency_key
        messages, removed = await self._find_local_messages(request, is_wanted)
        for message in messages:
            with suppress(Expired, NotFound):
                return await self._read_local(message.record_id)
        if messages or await self._local.confirm(key, removed):
            raise Expired(f"message {key[:64]!r} has expired", code="message_expired")
        return None

    async def _list_matches(self, request: Search) -> list[tuple[str, str, int, bool]]:
        """Return the id, topic and time of each match, and whether it is in the job id header."""
        key = request.idempotency_key
        messages, removed = await self._find_local_messages(
            request, partial(_is_requested, request)
        )
        return [
            (one.record_id, one.topic, one.append_ns, one.idempotency_key != key)
            for one in messages
            if one.hidden_by in {None, "earlier_transaction"}
        ] + [(*one, 0, False) for one in await self._local.confirm(key, removed)]

    async def _with_messages(self, records: Iterable[JobRecord]) -> list[JobRecord]:
        """Add the fields that a peer of version 0.7.0 needs."""
        found = []
        for record in records:
            if record.kind != "message":
                found.append(record)
                continue
            with suppress(Expired, NotFound):
                message = await self._read_local(record.record_id)
                stored = {**message.stored, "payload": b""}
                found.append(replace(record, tier=message.tier, stored=stored))
        return found

    def _leaders_of(self, slots: Collection[int] | None) -> set[str | None]:
        cluster = self._view.cluster
        if slots is not None:
            return {slot.leader for slot in cluster.slots(slots)}
        if self._leaders[0] != cluster.table_epoch or cluster.table is None:
            self._leaders = cluster.table_epoch, {slot.leader for slot in cluster.slots()}
        return self._leaders[1]

    def _covers_all_slots(self, node_ids: Iterable[str]) -> bool:
        searched = set(node_ids)
        return not any(searched.isdisjoint(one.in_sync) for one in set(self._view.cluster.slots()))

    async def _ask[T](
        self,
        leaders: set[str | None],
        ask: Callable[[str], Awaitable[T]],
        *,
        is_hit_enough: bool = False,
    ) -> tuple[dict[str, T], dict[str, SprawlError]]:
        """Run ``ask`` for this node and the leaders. Raises Conflict if a scan did not finish."""
        responses: dict[str, T] = {}
        errors: dict[str, SprawlError] = {}

        async def run(node_id: str) -> None:
            try:
                responses[node_id] = await ask(node_id)
            except SprawlError as error:
                errors[node_id] = error

        node_ids = sorted({self._view.node_id, *filter(None, leaders)})
        await (asyncio.gather(*map(run, node_ids)) if node_ids[1:] else run(node_ids[0]))
        for error in errors.values():
            if isinstance(error, Conflict) and not (is_hit_enough and any(responses.values())):
                raise error
        return responses, errors

    async def _request_records(self, request: Search, node_id: str) -> JobRecords:
        assert self._partitions is not None
        if node_id == self._view.node_id:
            return await self._find_local_records(request)
        found = decode_message(await self._partitions.search(node_id, request), JobRecords)
        found.records[:] = (one if one.job_topic else self._completed(one) for one in found.records)
        return found

    async def _read_as_record(self, message_id: str, request: Search) -> dict[str, JobRecord]:
        """Describe the message with a broker id, which a peer of version 0.7.0 does not find."""
        if parse_message_id(message_id) is None:
            return {}
        try:
            stored = (await self.read(message_id)).stored
        except Expired, NotFound:
            return {}
        headers, key, topic = dict(stored["headers"]), stored["key"], stored["topic"]
        origin = headers.get(REDRIVE_ORIGIN_HEADER) if is_redrive_topic(topic) else None
        publisher_id = headers.get(JOB_ID_HEADER, stored.get("idempotency_key"))
        record = JobRecord(
            "message",
            message_id,
            topic,
            origin=str(origin or message_id),
            published_ns=stored["append_ns"],
            append_ns=stored["append_ns"],
            publisher_id=publisher_id if isinstance(publisher_id, str) else None,
            key=key if isinstance(key, str) else None,
            idempotency_key=stored.get("idempotency_key"),
            job_topic=topic,
            hidden_by=stored.get("hidden_by"),
        )
        return {message_id: record} if _is_requested(request, topic) else {}

    def _completed(self, record: JobRecord) -> JobRecord:
        """Add the fields that a peer of version 0.7.0 does not send."""
        topic_id, _, _ = parse_message_id(record.origin) or (0, 0, 0)
        stored = record.stored or {}
        return replace(
            record,
            job_topic=existing_topic_name(self._engine, topic_id) or "",
            idempotency_key=stored.get("idempotency_key", record.idempotency_key),
            hidden_by=stored.get("hidden_by"),
        )

    async def _request_message(self, node_id: str, request: Search) -> FoundMessage | None:
        assert self._partitions is not None
        response = await self._partitions.search(node_id, request)
        found: _Message | None = decode_message(response, _Message | None)  # type: ignore[arg-type]
        if found is None:
            return None
        stored = cast("StoredMessage", found.stored)
        return FoundMessage(found.message_id, found.partition, found.offset, found.tier, stored)


def needs_scan(found: JobRecords, published_ns: int) -> bool:
    """Return whether the indexes may lack records of the jobs that were published from a time on."""
    return max(0, published_ns - CLOCK_SKEW_NS) < found.unindexed_until_ns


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
