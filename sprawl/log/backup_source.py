"""Serve a consistent snapshot of a running node's log to ``sprawlctl backup create``.

The snapshot is the one a new replica receives, plus the batches that this node has pruned and the
objects of the cloud tier. One backup runs at a time, independently of transfers to replicas.
Retention and pruning pause until the session ends or has been idle for ``SNAPSHOT_HOLD_S``.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from sprawl.errors import Conflict, InvalidRequest, NotAvailable, NotFound, SprawlError, Unavailable
from sprawl.limits import SNAPSHOT_HOLD_S, SNAPSHOT_PAGE_BYTES
from sprawl.log.backup_protocol import BackupRequest, Origin, PrunedRange, Started
from sprawl.log.pool import Run
from sprawl.log.pruning.remote_fetch import Engine, RemoteFetcher
from sprawl.log.pruning.state import Batch, PrunedWindows, batches_of, filter_pruned
from sprawl.log.snapshot.send import SnapshotSender
from sprawl.log.sparse import steps_of
from sprawl.log.store import REPLICA_STATE, LogStore
from sprawl.log.windows import Window

if TYPE_CHECKING:
    from sprawl.log.cloud.remote import RemoteStore


_READER: Final = "backup"


class BackupSource:
    """The server side of a backup.

    The node sets ``catch_up`` once it is in a cluster, and ``bucket`` if it has a cloud tier.
    """

    def __init__(
        self,
        store: LogStore,
        engine: Engine,
        *,
        snapshots: SnapshotSender,
        pruned: PrunedWindows,
        peers: RemoteFetcher,
        run: Run,
        now_ns: Callable[[], int],
    ) -> None:
        self.catch_up: Callable[[], Awaitable[None]] | None = None
        self.bucket: RemoteStore | None = None
        self._store: Final = store
        self._engine: Final = engine
        self._snapshots: Final = snapshots
        self._pruned: Final = pruned
        self._peers: Final = peers
        self._run: Final = run
        self._now_ns: Final = now_ns
        self._session: str | None = None

    @property
    def is_active(self) -> bool:
        """Return True while a backup needs the log to stay as it is."""
        return self._session is not None and self._snapshots.is_pinned

    async def begin(self, session: str, origin: Origin) -> Started:
        """Start a backup once this node has everything the cluster has committed.

        ``session`` is an id chosen by the client. Raises Conflict if another backup is running, and
        Unavailable if this replica has not joined its cluster yet.
        """
        if not session:
            raise InvalidRequest("session is required to begin a backup", code="invalid_member")
        time_ns = self._now_ns()
        is_replica = await self._run(partial(self._store.state_get, REPLICA_STATE)) is not None
        if self.catch_up is not None:
            await self.catch_up()
        elif is_replica:
            raise Unavailable("this node has not joined its cluster yet", retry_after_s=1)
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
            has_cloud=self.bucket is not None,
            subscriptions_lsn=await self._snapshots.begin(_READER),
            estimated_bytes=await self._run(self._store.used_bytes) + self._pruned.shed_bytes,
        )

    async def advance(self, request: BackupRequest) -> object:
        """Run one step of the current backup and return the response body for that step.

        Raises NotFound for an unknown session, and Unavailable if the backup must restart.
        """
        if not self.is_active or request.session != self._session:
            raise NotFound("the backup session has expired or does not exist")
        if request.step == "entries":
            return await self._snapshots.entries(_READER, request.database, request.after)
        if request.step == "seal":
            return await self._snapshots.seal(_READER, lambda: False)
        if request.step == "pruned":
            return await self._next_pruned(request.position)
        time = await self._snapshots.end(_READER) if request.step == "end" else None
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

    async def _next_pruned(self, position: int) -> PrunedRange | None:
        """Fetch from peers the batches pruned from the next log range after ``position``.

        Return None if no pruned window remains. Raises Unavailable if a batch cannot be fetched
        yet.
        """
        for window in self._snapshots.windows_of(_READER):
            if window.end_lsn > position and self._pruned.of(window).slots:
                break
        else:
            return None
        positions, batches = await self._run(partial(self._pruned_batches, window, position))
        fetched = await self._peers.fetch(batches)
        if fetched.pending:
            raise Unavailable(f"cannot fetch pruned messages: {fetched.why}", retry_after_s=1)
        settled = fetched.found.keys() | {batch.lsn for batch in fetched.lost}
        expired: list[Batch] = []
        moved: list[Batch] = []
        for batch in batches:
            if batch.lsn not in settled:
                end = batch.base + batch.records
                is_retained = self._engine.is_needed(batch.topic_id, batch.partition, end)
                (moved if is_retained else expired).append(batch)
        found = sorted(fetched.found.items())
        return PrunedRange(window.first_lsn, positions, found, expired, moved, fetched.lost)

    def _pruned_batches(self, window: Window, position: int) -> tuple[tuple[int, int], list[Batch]]:
        step = next(step for step in steps_of(self._store, window) if step[1] > position)
        batches = batches_of(self._store, window, self._pruned.of(window).slots)
        inside = batches[bisect_left(batches, step[:1]) : bisect_left(batches, step[1:])]
        return step, filter_pruned(self._store, inside)
