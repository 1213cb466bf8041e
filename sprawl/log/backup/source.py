"""Serve a consistent snapshot of a running node's log to ``sprawlctl backup create``.

A single node sends its whole log; a cluster member relays the steps to the slot leaders. One backup
runs at a time. Retention pauses until the session ends or has been idle for ``SNAPSHOT_HOLD_S``.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from sprawl.errors import Conflict, InvalidRequest, NotAvailable, NotFound, SprawlError, Unavailable
from sprawl.limits import REPLICAS_WANTED_COUNT, SNAPSHOT_HOLD_S, SNAPSHOT_PAGE_BYTES
from sprawl.log.backup.log_copy import SnapshotSender
from sprawl.log.backup.protocol import BackupRequest, Origin, Started
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.log.store.read_pool import Run

if TYPE_CHECKING:
    from sprawl.cloud.store.client import RemoteStore


class Relay(Protocol):
    """Sends backup steps to the slot leaders."""

    def leaders(self) -> list[str]:
        """Return the slot leaders, or [] without peers. Raises Unavailable."""

    async def call(self, node_id: str, body: bytes) -> bytes:
        """Run an encoded step on a leader."""


class BackupSource:
    """The server side of a backup.

    The node sets ``relay`` and ``is_exporting`` in a cluster, and ``bucket`` if it has a cloud tier.
    """

    def __init__(
        self,
        store: LogStore,
        *,
        snapshots: SnapshotSender,
        run: Run,
        now_ns: Callable[[], int],
    ) -> None:
        self.relay: Relay | None = None
        self.is_exporting: Callable[[], bool] = lambda: False
        self.bucket: RemoteStore | None = None
        self._store: Final = store
        self._snapshots: Final = snapshots
        self._run: Final = run
        self._now_ns: Final = now_ns
        self._session: str | None = None

    @property
    def is_active(self) -> bool:
        """Return True while a backup needs the log to stay as it is."""
        return self.is_exporting() or (self._session is not None and self._snapshots.is_pinned)

    async def begin(self, session: str, origin: Origin) -> Started:
        """Start a backup of a single node, or name the leaders of a cluster.

        ``session`` is an id chosen by the client. Raises Conflict if another backup is running, and
        Unavailable if this replica has not joined its cluster yet.
        """
        if not session:
            raise InvalidRequest("session is required to begin a backup", code="invalid_member")
        time_ns = self._now_ns()
        is_replica = await self._run(partial(self._store.state_get, REPLICA_STATE)) is not None
        if is_replica and self.relay is None:
            raise Unavailable("this node has not joined its cluster yet", retry_after_s=1)
        size_bytes = await self._run(self._store.used_bytes)
        has_cloud = self.bucket is not None
        if self.relay is not None and (leaders := self.relay.leaders()):
            size_bytes = max(size_bytes, size_bytes * len(leaders) // REPLICAS_WANTED_COUNT)
            return Started(origin, time_ns, True, has_cloud, 0, size_bytes, leaders)
        if self.is_active and session != self._session:
            raise Conflict(
                f"another backup of this node is running; an abandoned one expires after {SNAPSHOT_HOLD_S} s",
                code="operation_in_progress",
            )
        self._session = session
        return Started(
            origin=origin,
            time_ns=time_ns,
            is_replica=is_replica,
            has_cloud=has_cloud,
            subscriptions_lsn=await self._snapshots.begin(),
            estimated_bytes=size_bytes,
        )

    async def advance(self, request: BackupRequest) -> object:
        """Run one step of the current backup and return the response body for that step.

        Raises NotFound for an unknown session, and Unavailable if the backup must restart.
        """
        if request.node and self.relay is not None:
            return msgspec.Raw(await self.relay.call(request.node, msgspec.msgpack.encode(request)))
        if not self.is_active or request.session != self._session:
            raise NotFound("the backup session has expired or does not exist")
        if request.step == "entries":
            return await self._snapshots.entries(request.database, request.after)
        if request.step == "seal":
            return await self._snapshots.seal()
        if request.step not in ("end", "abort"):
            raise InvalidRequest(f"step {request.step} needs a cluster", code="invalid_member")
        time = await self._snapshots.end() if request.step == "end" else None
        self._session = None
        return time

    async def read_bucket(self, request: BackupRequest, prefix: str) -> list[str] | bytes:
        """Return a page of keys, or part of an object, from below the cluster's ``prefix``."""
        if self.bucket is None:
            raise NotAvailable("the cloud tier is off")
        key = prefix + request.key
        try:
            if request.step == "list_objects":
                page = await self.bucket.page(prefix, after=key)
                return [info.key.removeprefix(prefix) for info in page]
            start, length = request.position, SNAPSHOT_PAGE_BYTES
            return bytes(await self.bucket.get(key, start=start, length=length, is_urgent=False))
        except SprawlError as error:
            raise Unavailable(f"cannot read the bucket: {error.detail}", retry_after_s=1) from error
