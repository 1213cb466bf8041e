"""The cloud tier's requests to other nodes: upload permits, manifest appends and remote reads.

Slot leaders accept requests about their manifests only from the current coordinator. See
docs/design/cloud.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Final, Protocol

import msgspec
from msgspec import Meta

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Epoch, SlotNumber
from sprawl.cluster.links import Channel, Links
from sprawl.common.model import CLOUD_TIER_OFF, PEER_OFFLINE, short_id, slot_numbers
from sprawl.errors import LinkBroken, NotAvailable, SprawlError, Unavailable
from sprawl.limits import CLOUD_RPC_TIMEOUT_S, SLOTS_COUNT
from sprawl.util.decoding import prepared

_log: Final = logging.getLogger("sprawl.cluster")
# The coordinator downloads, rewrites and uploads a segment, after the requests of other leaders.
_REVISE_TIMEOUT_S: Final = 600.0

BySlot = Mapping[int, int]
"""Maps slots to epochs or to slot sequences."""

BucketStatus = tuple[str, str, str, str, bool]
"""A node's bucket status. The first field is the reason if the status is unavailable."""


class Recorder(Protocol):
    """Writes the manifest, the replicated index of uploaded objects, on behalf of peers."""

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


class Handler(Protocol):
    """A component that defines its own messages."""

    async def handle(self, body: bytes) -> bytes:
        """Serve an encoded request."""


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


class EarlyUploader(Protocol):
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
    def slots(self) -> Handler:
        """Serves the coordinator's requests about the slots that this node leads."""

    @property
    def revisions(self) -> Handler:
        """On the coordinator, compacts segments for slot leaders."""

    @property
    def reclaimer(self) -> Handler:
        """Runs full passes over the bucket, or prepares this node's slots for one."""

    @property
    def read_repair(self) -> Handler:
        """On the coordinator, repeats a segment replacement that a slot has missed."""

    async def flush(self) -> None:
        """Schedule everything in the local log for immediate upload."""

    async def poll_local_flush(self, flush_id: str) -> str:
        """Start uploading the local log for a new id. Return why it is not uploaded yet, or ""."""

    async def flush_metadata(self) -> None:
        """On the coordinator, bring the metadata object up to date."""

    async def watermarks(self) -> BySlot:
        """Return the upload watermarks in the local catalogue."""

    @property
    def fencing(self) -> Fencing:
        """Tracks whether this cluster, rather than a copy of it, may write to the bucket."""

    @property
    def binding(self) -> Binding:
        """The durable record of which object store bucket this node's log uses."""

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Return the batch that starts at ``offset``, or b"" if it is deleted or corrupt."""

    @property
    def early_uploader(self) -> EarlyUploader:
        """The handler of requests for an immediate upload."""


_Number = Annotated[int, Meta(ge=0)]


class _CallLeader(msgspec.Struct, array_like=True, tag=1):
    body: bytes


class _GetWatermarks(msgspec.Struct, array_like=True, tag=2):
    pass


class _Read(msgspec.Struct, array_like=True, tag=3):
    topic_id: _Number
    # Internal topics have one partition per slot.
    partition: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    offset: _Number


class _RequestPermit(msgspec.Struct, array_like=True, tag=4):
    slots: list[tuple[SlotNumber, Epoch, _Number]]


class _Announce(msgspec.Struct, array_like=True, tag=5):
    number: _Number
    keys: list[str]


class _Commit(msgspec.Struct, array_like=True, tag=6):
    number: _Number


class _UploadNow(msgspec.Struct, array_like=True, tag=7):
    lasts: dict[SlotNumber, _Number]


class _GetBucketStatus(msgspec.Struct, array_like=True, tag=8):
    claim: Annotated[str, Meta(pattern=r"\A([0-9a-f]{64})?\Z")]


class _SyncOwnership(msgspec.Struct, array_like=True, tag=9):
    body: bytes


class _Revise(msgspec.Struct, array_like=True, tag=10):
    body: bytes


class _Flush(msgspec.Struct, array_like=True, tag=11):
    pass


class _FlushMetadata(msgspec.Struct, array_like=True, tag=12):
    pass


class _Reclaim(msgspec.Struct, array_like=True, tag=13):
    body: bytes


class _RepairSegment(msgspec.Struct, array_like=True, tag=14):
    body: bytes


class _PollFlush(msgspec.Struct, array_like=True, tag=15):
    flush_id: Annotated[str, Meta(max_length=64)]


_Request = (
    _CallLeader
    | _GetWatermarks
    | _Read
    | _RequestPermit
    | _Announce
    | _Commit
    | _UploadNow
    | _GetBucketStatus
    | _SyncOwnership
    | _Revise
    | _Flush
    | _FlushMetadata
    | _Reclaim
    | _RepairSegment
    | _PollFlush
)
_decoder: Final = msgspec.msgpack.Decoder(_Request)


class _Permit(msgspec.Struct, array_like=True):
    number: int
    watermarks: dict[int, int]


def _decode_response[T](body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(body, type=prepared(kind))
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
        self._last_seen_state: ClusterState | None = None
        self._uploads: dict[str, dict[int, int]] = {}
        links.on_request(Channel.CLOUD, self._handle)

    @property
    def cluster_id(self) -> str:
        """The cluster id. Raises Unavailable until it is known."""
        self._require_slot_table()
        return self._state().cluster_id

    def is_remote(self, slot: int) -> bool:
        """Return True if this node does not lead the slot."""
        return self._require_slot_table().leader_id(slot) != self.node_id

    def coordinator(self) -> tuple[str | None, int]:
        """Return the coordinator (the leader of slot 0) and its epoch."""
        table = self._require_slot_table()
        return table.leader_id(0), table.epoch(0)

    def uploads(self, node_id: str) -> BySlot:
        """Return the slots that a node leads, and therefore uploads, with their epochs.

        The same object is returned until the Raft state changes.
        """
        if (state := self._state()) is not self._last_seen_state:
            self._uploads, self._last_seen_state = {}, state
        if node_id not in self._uploads:
            index = state.slot_index
            has_coordinator = state.table is not None and state.table.leader_id(0) is not None
            led = slot_numbers(index.by_leader.get(node_id, 0)) if has_coordinator else ()
            self._uploads[node_id] = {slot: index.entries[slot].epoch for slot in led}
        return self._uploads[node_id]

    async def grant_permit(self, epochs: BySlot, lasts: BySlot) -> tuple[int, BySlot]:
        """Request a permit from the coordinator to upload slots to the object store.

        ``epochs`` maps each slot to its leader epoch, and ``lasts`` to the last sequence to upload.
        Return the permit number and the sequence up to which each slot is already uploaded.
        """
        request = _RequestPermit([(slot, epoch, lasts[slot]) for slot, epoch in epochs.items()])
        permit = _decode_response(await self._call_coordinator(request), _Permit)
        return permit.number, permit.watermarks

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
        """Exchange the encoded state of bucket ownership with the coordinator."""
        return _decode_response(await self._call_coordinator(_SyncOwnership(body)), bytes)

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
        self._require_slot_table()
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
            return _unknown_status(PEER_OFFLINE)
        return statuses[0] if statuses else None

    async def call_leader(self, node_id: str, body: bytes) -> bytes:
        """As the coordinator, send a peer an encoded request about slots that it leads."""
        return _decode_response(await self._call(node_id, _CallLeader(body)), bytes)

    async def revise(self, body: bytes) -> None:
        """Send the coordinator an encoded request to compact a segment."""
        await self._call_coordinator(_Revise(body))

    async def repair_segment(self, body: bytes) -> bytes:
        """Send the coordinator an encoded request to replace a missing segment."""
        return _decode_response(await self._call_coordinator(_RepairSegment(body)), bytes)

    async def reclaim(self, node_id: str, body: bytes) -> bytes:
        """Send a peer an encoded request about a full pass over the bucket."""
        return _decode_response(await self._call(node_id, _Reclaim(body)), bytes)

    async def flush(self, node_id: str) -> None:
        """Ask a peer to upload everything that it has now."""
        await self._call(node_id, _Flush())

    async def poll_flush(self, node_id: str, flush_id: str) -> str:
        """Start or poll the upload of a peer's log. Return why it is not uploaded yet, or ""."""
        return _decode_response(await self._call(node_id, _PollFlush(flush_id)), str)

    async def flush_metadata(self) -> None:
        """Wait until the coordinator has brought the metadata object up to date."""
        await self._call_coordinator(_FlushMetadata())

    async def watermarks(self, node_id: str) -> BySlot:
        """Return the upload watermarks that a peer has applied."""
        return _decode_response(await self._call(node_id, _GetWatermarks()), dict[int, int])

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Fetch a locally unreadable batch from a peer. Return b"" if no peer has it.

        Raises Unavailable if a peer that might have it does not respond.
        """
        self._require_slot_table()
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
        timeout_s = _REVISE_TIMEOUT_S if isinstance(request, _Revise) else CLOUD_RPC_TIMEOUT_S
        return await self._links.call(node_id, Channel.CLOUD, body, timeout_s)

    async def _call_coordinator(self, request: _Request) -> bytes:
        coordinator = self._require_leader(self._require_slot_table(), 0)
        return await self._call(coordinator, request)

    def _require_slot_table(self) -> SlotTable:
        table = self._state().table
        if table is None:
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        return table

    def _require_leader(self, table: SlotTable, slot: int) -> str:
        if (leader := table.leader_id(slot)) is None:
            raise Unavailable(f"slot {slot} has no leader", code="no_leader", retry_after_s=1)
        return leader

    async def _handle(self, node_id: str, body: bytes) -> bytes:
        try:
            request = _decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise LinkBroken(f"invalid cloud tier request: {error}") from error
        if isinstance(request, _Read):
            if self._cloud is None:
                return b""
            return await self._cloud.read_entry(request.topic_id, request.partition, request.offset)
        if isinstance(request, _GetBucketStatus):
            return msgspec.msgpack.encode(await self._local_status(request.claim))
        if self._cloud is None:
            raise NotAvailable(f"node {short_id(self.node_id)} has no cloud tier")
        if isinstance(request, _CallLeader) and self._require_slot_table().leader_id(0) != node_id:
            raise Unavailable(
                f"node {short_id(node_id)} is no longer the coordinator", retry_after_s=1
            )
        return msgspec.msgpack.encode(await _dispatch(self._cloud, node_id, request))

    async def _local_status(self, claim: str) -> list[BucketStatus]:
        """Return the local bucket status as a one-item list, or [] without a disk tier.

        ``claim`` is a bucket identity to adopt if the local bucket matches it, or empty.
        """
        if self._cloud is not None:
            return [await self._cloud.binding.status(self.cluster_id, claim)]
        return [_unknown_status(CLOUD_TIER_OFF)] if self._has_disk else []


def _handler_of(
    cloud: Cloud, request: _CallLeader | _Revise | _Reclaim | _RepairSegment
) -> Handler:
    if isinstance(request, _RepairSegment):
        return cloud.read_repair
    if isinstance(request, _CallLeader):
        return cloud.slots
    return cloud.revisions if isinstance(request, _Revise) else cloud.reclaimer


def _dispatch(cloud: Cloud, node_id: str, request: _Request) -> Awaitable[object]:
    """Pass a request to the component of the local cloud tier that serves it."""
    result: Awaitable[object]
    match request:
        case _RequestPermit(slots):
            epochs = {slot: epoch for slot, epoch, _ in slots}
            lasts = {slot: last for slot, _, last in slots}
            result = cloud.recorder.grant_permit(node_id, epochs, lasts)
        case _Announce(number, keys):
            result = cloud.recorder.announce(node_id, number, keys)
        case _Commit(number):
            result = cloud.recorder.commit(node_id, number)
        case _UploadNow(lasts):
            result = cloud.early_uploader.handle_request(lasts)
        case _SyncOwnership(body):
            result = cloud.fencing.handle_sync(body)
        case _CallLeader() | _Revise() | _Reclaim() | _RepairSegment():
            result = _handler_of(cloud, request).handle(request.body)
        case _Flush():
            result = cloud.flush()
        case _PollFlush(flush_id):
            result = cloud.poll_local_flush(flush_id)
        case _FlushMetadata():
            result = cloud.flush_metadata()
        case _GetWatermarks():
            result = cloud.watermarks()
    return result
