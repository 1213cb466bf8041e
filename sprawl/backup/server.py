"""Serve the steps of ``sprawlctl backup create`` on the node that it calls.

The node names the slot leaders and relays steps to them. A standalone node is the only leader.
Retention pauses on a leader until its session ends or has been idle for ``SNAPSHOT_HOLD_S``.
"""

from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from sprawl._native import Engine
from sprawl.backup.leader import LeaderSession
from sprawl.backup.protocol import BackupRequest, Origin, Started
from sprawl.cloud.store.layout import TRASH_PREFIX, object_name, trash_key
from sprawl.errors import (
    InvalidRequest,
    NotAvailable,
    NotFound,
    ObjectNotFound,
    SprawlError,
    Unavailable,
)
from sprawl.limits import REPLICAS_WANTED_COUNT, SNAPSHOT_PAGE_BYTES
from sprawl.log.store.state_store import encode_counter
from sprawl.log.tier import DiskTier

if TYPE_CHECKING:
    # A node imports these only if it has a cloud tier or peers.
    from sprawl.cloud.tier import CloudTier
    from sprawl.cluster.backup_rpc import BackupRpc

_LAST_BACKUP_STATE: Final = b"last-backup"


class BackupServer:
    """The node's side of a backup. The node sets ``relay`` once it has a cluster."""

    def __init__(self, engine: Engine, disk: DiskTier, cloud: CloudTier | None) -> None:
        self.relay: BackupRpc | None = None
        self.leader: Final = LeaderSession(
            disk,
            engine,
            nullcontext if cloud is None else cloud.pause_commits,
            lambda: self.relay is not None and self.relay.has_peers,
        )
        self._disk: Final = disk
        self._cloud: Final = cloud
        self.last_backup_ns = disk.store.state.get_counter(_LAST_BACKUP_STATE)
        """The recovery point of the newest intact backup that was taken through this node, or 0."""
        disk.pins.is_backup_running = lambda: self.leader.is_active
        if cloud is not None:
            disk.pins.held_lsn = lambda: self.leader.held_lsn
            cloud.revisions.is_backup_running = disk.pins.is_backup_running

    async def begin(self, session: str, origin: Origin) -> Started:
        """Name the slot leaders. ``session`` is an id chosen by the client.

        Raises Unavailable if a slot has no leader, or this replica has not joined its cluster yet.
        """
        if not session:
            raise InvalidRequest("session is required to begin a backup", code="invalid_member")
        disk = self._disk
        if disk.replica.is_replica and self.relay is None:
            raise Unavailable("this node has not joined its cluster yet", retry_after_s=1)
        time_ns, size_bytes = disk.now_ns(), await disk.pool.run(disk.store.used_bytes)
        leaders = [] if self.relay is None else self.relay.leaders()
        return Started(
            origin=origin,
            time_ns=time_ns,
            is_replica=disk.replica.is_replica or bool(leaders),
            has_cloud=self._cloud is not None,
            estimated_bytes=max(size_bytes, size_bytes * len(leaders) // REPLICAS_WANTED_COUNT),
            leaders=leaders or [origin.node_id],
            can_hold=self._cloud is not None,
        )

    async def advance(self, request: BackupRequest) -> bytes:
        """Run any later step, and return its encoded response.

        Raises NotFound for an unknown session, and Unavailable if the backup must start over.
        """
        if request.step in ("list_objects", "read_object"):
            return msgspec.msgpack.encode(await self._read_bucket(request))
        if request.step == "complete" and not request.node:
            await self._record_backup(request.position)
            return msgspec.msgpack.encode(None)
        if request.node:
            body = msgspec.msgpack.encode(request)
            if self.relay is None:
                return await self.leader.handle(body)
            return await self.relay.call(request.node, body)
        if request.step != "abort":
            raise NotFound("the backup session does not exist: name its leader in node")
        return msgspec.msgpack.encode(None)

    async def _record_backup(self, recovery_point_ns: int) -> None:
        point_ns = max(self.last_backup_ns, min(recovery_point_ns, self._disk.now_ns()))
        state = {_LAST_BACKUP_STATE: encode_counter(point_ns)}
        await self._disk.committer.execute(partial(self._disk.store.state.put, state))
        self.last_backup_ns = point_ns

    async def _read_bucket(self, request: BackupRequest) -> list[str] | bytes:
        """Return a page of keys, or part of an object, from below the cluster's prefix."""
        if request.step == "read_object" and not object_name(
            request.key.removeprefix(TRASH_PREFIX)
        ):
            raise InvalidRequest(f"{request.key!r} is not a segment object", code="invalid_member")
        if self._cloud is None:
            raise NotAvailable("the cloud tier is off")
        bucket, prefix = self._cloud.recorder.prefix.remote, self._cloud.stats().prefix
        key = prefix + request.key
        try:
            if request.step == "list_objects":
                page = await bucket.page(prefix, after=key)
                return [info.key.removeprefix(prefix) for info in page]
            start, length = request.position, SNAPSHOT_PAGE_BYTES
            read = partial(bucket.get, start=start, length=length, is_urgent=False)
            try:
                return bytes(await read(key))
            except ObjectNotFound:
                # Compaction can replace a segment between any two reads.
                return bytes(await read(prefix + trash_key(request.key)))
        except SprawlError as error:
            raise Unavailable(f"cannot read the bucket: {error.detail}", retry_after_s=1) from error
