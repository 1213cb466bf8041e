"""The cloud tier's requests to other nodes: upload permits, manifest appends and remote reads.

Only the current coordinator may have manifest records appended, and only under each slot's current
epoch. An append is acknowledged once a majority has it. See docs/design/cloud.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Final, Protocol, TypeVar

import msgspec
from msgspec import Meta

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Epoch, SlotNumber
from sprawl.cluster.links import Channel, Links
from sprawl.errors import LinkBroken, NotAvailable, SprawlError, Unavailable
from sprawl.limits import CLOUD_RPC_TIMEOUT_S, SLOTS_COUNT
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")
# Released versions send this text, and ``sync_ownership`` matches it.
_MALFORMED: Final = "a question about a move to the cloud"

Records = Sequence[tuple[bytes, bytes | None]]
"""Manifest keys and values. A value of None deletes the key."""

BySlot = Mapping[int, int]
"""Maps slots to epochs or to slot sequences."""

BucketStatus = tuple[str, str, str, str, bool]
"""A node's bucket status. The first field is the reason if the status is unavailable."""

T = TypeVar("T")


class Recorder(Protocol):
    """Writes the manifest, the replicated index of uploaded objects, on behalf of peers."""

    async def append(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Append manifest records to slots that this node leads, and wait for a majority.

        ``recorded`` pairs each slot with its (key, value) changes to the index of uploaded objects.
        """

    def ends(self) -> Mapping[int, int]:
        """Return each slot's committed end sequence (exclusive)."""

    async def grant_permit(self, node_id: str, epochs: BySlot, lasts: BySlot) -> tuple[int, BySlot]:
        """On the coordinator, issue ``node_id`` a permit to upload slots to the object store.

        ``epochs`` maps each slot to its leader epoch, and ``lasts`` to the last sequence to upload.
        Return the permit number and the sequence up to which each slot is already uploaded.
        """

    async def announce(self, node_id: str, number: int, keys: Sequence[str]) -> bool:
        """On the coordinator, protect the object ``keys`` that a node will upload from cleanup.

        Return False if its upload permit ``number`` has been revoked.
        """

    async def commit(self, node_id: str, number: int) -> bool:
        """On the coordinator, commit the objects that a node uploaded and verified to the manifest.

        Return False if its upload permit ``number`` is no longer valid.
        """


class Binding(Protocol):
    """The durable record of which object store bucket this node's log uses."""

    async def status(self, cluster_id: str, claim: str) -> BucketStatus:
        """Report which bucket identity this node finds in its object store, and which its log uses.

        ``claim`` is a proposed identity (cluster id and history id), or empty. A log that has none
        yet adopts it permanently if the bucket matches.
        """


class Fencing(Protocol):
    """Tracks whether this cluster, rather than a copy of it, may write to the bucket."""

    async def handle_sync(self, body: bytes) -> bytes:
        """On the coordinator, take a follower's encoded bucket ownership state and return ours."""


class Expediter(Protocol):
    """Handles requests to upload to the object store ahead of schedule."""

    async def handle_request(self, lasts: BySlot) -> str:
        """Schedule the slots that this node leads for immediate upload to the object store.

        ``lasts`` maps each slot to the last sequence to upload. Return why this node's uploads are
        failing, or "".
        """


class Cloud(Protocol):
    """The parts of the local cloud tier that serve peer requests."""

    @property
    def recorder(self) -> Recorder:
        """The writer of the manifest, the replicated index of uploaded objects."""

    @property
    def fencing(self) -> Fencing:
        """Tracks whether this cluster, rather than a copy of it, may write to the bucket."""

    @property
    def binding(self) -> Binding:
        """The durable record of which object store bucket this node's log uses."""

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Return the batch that starts at ``offset``, or b"" if it is deleted or corrupt."""

    @property
    def expediter(self) -> Expediter:
        """The handler of requests for an immediate upload."""


_Number = Annotated[int, Meta(ge=0)]


class _Record(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    slots: list[tuple[SlotNumber, Epoch, list[tuple[bytes, bytes | None]]]]


class _Ends(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=2):
    pass


class _Read(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=3):
    topic_id: _Number
    # Internal topics have one partition per slot.
    partition: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    offset: _Number


class _RequestPermit(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=4):
    slots: list[tuple[SlotNumber, Epoch, _Number]]


class _Announce(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=5):
    number: _Number
    keys: list[str]


class _Commit(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=6):
    number: _Number


class _UploadNow(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=7):
    lasts: dict[SlotNumber, _Number]


class _GetBucketStatus(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=8):
    claim: Annotated[str, Meta(pattern=r"\A([0-9a-f]{64})?\Z")]


class _SyncOwnership(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=9):
    body: bytes


_Request = (
    _Record
    | _Ends
    | _Read
    | _RequestPermit
    | _Announce
    | _Commit
    | _UploadNow
    | _GetBucketStatus
    | _SyncOwnership
)
_decoder: Final = msgspec.msgpack.Decoder(_Request)


def _decode_response(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise LinkBroken(f"invalid cloud tier response: {error}") from error


def _unknown_status(why: str) -> BucketStatus:
    return why, "", "", "", False


class TieringRpc:
    """Sends and serves the peer requests that coordinate uploads to the object store.

    ``state()`` returns the latest Raft state, which may date from the previous run until
    ``has_booted()``. Only a node that ``has_disk`` can have a cloud tier.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        cloud: Cloud | None,
        *,
        has_disk: bool = True,
        has_booted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.node_id: Final = node_id
        self._links: Final = links
        self._state: Final = state
        self._cloud: Final = cloud
        self._has_disk: Final = has_disk
        self._has_booted: Final = has_booted
        self._seen: ClusterState | None = None
        self._uploads: dict[str, dict[int, int]] = {}
        links.on_request(Channel.CLOUD, self._handle)

    @property
    def cluster_id(self) -> str:
        """The cluster id. Raises Unavailable until it is known."""
        self._table()
        return self._state().cluster_id

    def is_remote(self, slot: int) -> bool:
        """Return True if this node does not lead the slot."""
        return self._table().leader_id(slot) != self.node_id

    def coordinator(self) -> tuple[str | None, int]:
        """Return the coordinator (the leader of slot 0) and its epoch."""
        table = self._table()
        return table.leader_id(0), table.epoch(0)

    def uploads(self, node_id: str) -> BySlot:
        """Return the slots that a node leads, and therefore uploads, with their epochs.

        The same object is returned until the Raft state changes.
        """
        if (state := self._state()) is not self._seen:
            self._uploads = {}
            if state.table is not None and state.table.leader_id(0) is not None:
                for (leader, epoch, *_), slots in state.table.groups():
                    if leader is not None:
                        name = state.table.members[leader]
                        self._uploads.setdefault(name, {}).update(dict.fromkeys(slots, epoch))
            self._seen = state
        return self._uploads.setdefault(node_id, {})

    async def grant_permit(self, epochs: BySlot, lasts: BySlot) -> tuple[int, BySlot]:
        """Request a permit from the coordinator to upload slots to the object store.

        ``epochs`` maps each slot to its leader epoch, and ``lasts`` to the last sequence to upload.
        Return the permit number and the sequence up to which each slot is already uploaded.
        """
        request = _RequestPermit([(slot, epoch, lasts[slot]) for slot, epoch in epochs.items()])
        return _decode_response(await self._call_coordinator(request), tuple[int, dict[int, int]])

    async def announce(self, number: int, keys: Sequence[str]) -> bool:
        """Tell the coordinator which object ``keys`` will be uploaded, so that cleanup spares them.

        Return False if upload permit ``number`` has been revoked.
        """
        return _decode_response(await self._call_coordinator(_Announce(number, list(keys))), bool)

    async def commit(self, number: int) -> bool:
        """Ask the coordinator to commit the objects of upload permit ``number`` to the manifest.

        Return False if the permit is no longer valid; they may or may not have been committed then.
        """
        return _decode_response(await self._call_coordinator(_Commit(number)), bool)

    async def request_upload(self, node_id: str, lasts: BySlot) -> str:
        """Ask a peer to upload the slots that it leads to the object store now.

        ``lasts`` maps each slot to the last sequence to upload. Return why the peer's uploads are
        failing, or "".
        """
        return _decode_response(await self._call(node_id, _UploadNow(dict(lasts))), str)

    async def sync_ownership(self, body: bytes) -> bytes:
        """Exchange with the coordinator the encoded state of which cluster may write to the bucket.

        Return the coordinator's state, or b"" if its version does not track bucket ownership.
        """
        try:
            return _decode_response(await self._call_coordinator(_SyncOwnership(body)), bytes)
        except SprawlError as error:
            # Earlier versions reject the unknown tag as a malformed request.
            if error.detail.startswith(_MALFORMED):
                return b""
            raise

    def uploaders(self) -> list[str]:
        """Return the peers that currently upload at least one slot."""
        others = sorted(self._state().members.keys() - {self.node_id})
        return [node_id for node_id in others if self.uploads(node_id)]

    async def bucket_statuses(self, claim: str) -> dict[str, BucketStatus]:
        """Ask every peer with a disk tier which bucket it sees and which one its log uses.

        ``claim`` is a proposed bucket identity (cluster id and history id), or empty. A peer that
        has none yet adopts it permanently if its bucket matches. Raises Unavailable while the
        member list may be outdated.
        """
        if not self._has_booted():
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        self._table()
        others = sorted(self._state().members.keys() - {self.node_id})
        statuses = await asyncio.gather(*(self._peer_status(node_id, claim) for node_id in others))
        return {name: one for name, one in zip(others, statuses, strict=True) if one is not None}

    async def _peer_status(self, node_id: str, claim: str) -> BucketStatus | None:
        try:
            statuses = _decode_response(
                await self._call(node_id, _GetBucketStatus(claim)), list[BucketStatus]
            )
        except SprawlError as error:
            _log.debug(
                "node %s did not report its bucket status: %s", short_id(node_id), error.detail
            )
            return _unknown_status(
                "it is offline or runs an older version; start or upgrade it, or remove it if lost"
            )
        return statuses[0] if statuses else None

    async def record(self, recorded: Sequence[tuple[int, Records]]) -> None:
        """Append manifest records at their slots' leaders, and wait for a majority.

        Raises SprawlError, possibly after a partial append. The records are idempotent, so retrying
        is safe. ``recorded`` pairs each slot with its (key, value) changes to the index of uploaded
        objects.
        """
        table = self._table()
        requests: dict[str, _Record] = {}
        for slot, records in recorded:
            request = requests.setdefault(self._leader(table, slot), _Record([]))
            request.slots.append((slot, table.epoch(slot), list(records)))
        await asyncio.gather(*(self._call(*one) for one in requests.items()))

    async def ends(self) -> dict[int, int]:
        """Return the committed end sequence of every slot that a peer leads.

        Raises SprawlError if a slot has no leader or its leader does not respond.
        """
        table = self._table()
        leaders = {slot: self._leader(table, slot) for slot in range(SLOTS_COUNT)}
        found: dict[int, int] = {}
        for node_id in set(leaders.values()) - {self.node_id}:
            found |= _decode_response(await self._call(node_id, _Ends()), dict[int, int])
        for slot, node_id in leaders.items():
            if node_id != self.node_id and slot not in found:
                detail = f"slot {slot} is changing leaders"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
        return found

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Fetch a locally unreadable batch from a peer. Return b"" if no peer has it.

        Raises Unavailable if a peer that might have it does not respond.
        """
        self._table()
        failure = ""
        for node_id in sorted(self._state().members.keys() - {self.node_id}):
            try:
                if found := await self._call(node_id, _Read(topic_id, partition, offset)):
                    return found
            except SprawlError as error:
                failure = f"node {short_id(node_id)} did not return it: {error.detail}"
        if failure:
            raise Unavailable(
                f"offset {offset} of topic id {topic_id:x}, partition {partition}, cannot be read here, "
                f"and {failure}",
                retry_after_s=1,
            )
        return b""

    async def _call(self, node_id: str, request: _Request) -> bytes:
        body = msgspec.msgpack.encode(request)
        return await self._links.call(node_id, Channel.CLOUD, body, CLOUD_RPC_TIMEOUT_S)

    async def _call_coordinator(self, request: _Request) -> bytes:
        coordinator = self._leader(self._table(), 0)
        return await self._call(coordinator, request)

    def _table(self) -> SlotTable:
        table = self._state().table
        if table is None:
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        return table

    def _leader(self, table: SlotTable, slot: int) -> str:
        if (leader := table.leader_id(slot)) is None:
            raise Unavailable(f"slot {slot} has no leader", code="no_leader", retry_after_s=1)
        return leader

    async def _handle(self, node_id: str, body: bytes) -> bytes:
        try:
            request = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"{_MALFORMED}: {error}") from error
        if isinstance(request, _Read):
            if self._cloud is None:
                return b""
            return await self._cloud.envelope(request.topic_id, request.partition, request.offset)
        if isinstance(request, _GetBucketStatus):
            return msgspec.msgpack.encode(await self._local_status(request.claim))
        if self._cloud is None:
            raise NotAvailable("this node has no cloud tier")
        if isinstance(request, _RequestPermit | _Announce | _Commit | _UploadNow | _SyncOwnership):
            return msgspec.msgpack.encode(await _dispatch_upload(self._cloud, node_id, request))
        table = self._table()
        if isinstance(request, _Ends):
            ends = self._cloud.recorder.ends()
            led = {slot: end for slot, end in ends.items() if table.leader_id(slot) == self.node_id}
            return msgspec.msgpack.encode(led)
        if table.leader_id(0) != node_id:
            raise Unavailable(
                f"node {short_id(node_id)} is no longer the coordinator", retry_after_s=1
            )
        for slot, epoch, _ in request.slots:
            if table.epoch(slot) != epoch:
                detail = f"slot {slot} has another epoch"
                raise Unavailable(detail, code="no_leader", retry_after_s=1)
        recorded = [(slot, records) for slot, _, records in request.slots]
        try:
            async with asyncio.timeout(CLOUD_RPC_TIMEOUT_S):
                await self._cloud.recorder.append(recorded)
        except TimeoutError as error:
            raise Unavailable(
                "the manifest records are not committed yet", retry_after_s=1
            ) from error
        return b""

    async def _local_status(self, claim: str) -> list[BucketStatus]:
        """Return the local bucket status as a one-item list, or [] without a disk tier.

        ``claim`` is a bucket identity to adopt if the local bucket matches it, or empty.
        """
        if self._cloud is not None:
            return [await self._cloud.binding.status(self.cluster_id, claim)]
        why = "its cloud tier is off, start it with SPRAWL_STORAGE_CLOUD_ENABLED=true"
        return [_unknown_status(why)] if self._has_disk else []


async def _dispatch_upload(
    cloud: Cloud,
    node_id: str,
    request: _RequestPermit | _Announce | _Commit | _UploadNow | _SyncOwnership,
) -> object:
    """Pass an upload or ownership request to the local cloud tier and return its result."""
    match request:
        case _RequestPermit(slots):
            epochs = {slot: epoch for slot, epoch, _ in slots}
            return await cloud.recorder.grant_permit(
                node_id, epochs, {slot: last for slot, _, last in slots}
            )
        case _Announce(number, keys):
            return await cloud.recorder.announce(node_id, number, keys)
        case _Commit(number):
            return await cloud.recorder.commit(node_id, number)
        case _UploadNow(lasts):
            return await cloud.expediter.handle_request(lasts)
        case _SyncOwnership(body):
            return await cloud.fencing.handle_sync(body)
