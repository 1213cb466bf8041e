"""The node's interface to the cloud tier. ``wiring`` constructs its components.

Invariants:

- A window leaves the disk only after its objects were verified and its manifest records in
  ``$sys.manifest`` are durable.
- Nothing blocks the event loop, and an unreachable store blocks neither publishing nor startup.
- In a cluster, each node uploads the slots it leads, under a permit from the coordinator.
- If the tier is enabled on an existing cluster, uploads wait until all nodes use one bucket.

See docs/design/cloud.md.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Final

from sprawl.cloud.audit.unreadable_segments import UnreadableSegments
from sprawl.cloud.cleanup.preparation import Preparation
from sprawl.cloud.commit.lost_batches import LostBatches
from sprawl.cloud.commit.slot_leaders import RETRY_INTERVAL_S
from sprawl.cloud.connection.peer_requests import (
    FlushLog,
)
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.interfaces import LocalLog, Membership
from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.pressure.throttle import PublishThrottle
from sprawl.cloud.read.missing_segments import MissingSegments
from sprawl.cloud.read.reader import CloudReader
from sprawl.cloud.stats import (
    CloudStats,
    FlushProgress,
    TransactionWrites,
    describe_blocked_uploads,
)
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.hidden_rows import load_hidden_ranges
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.upload.flushes import Flushes
from sprawl.cloud.wiring.audit import Audit
from sprawl.cloud.wiring.connection import Connection
from sprawl.cloud.wiring.maintenance import Maintenance
from sprawl.cloud.wiring.uploads import Uploads
from sprawl.common.native_types import ReadRequest
from sprawl.errors import SprawlError, Unavailable
from sprawl.limits import COLD_CACHE_BYTES
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage
from sprawl.log.store.read_pool import RunInPool
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")
# With the leadership transfer and the drain, this has to fit in the 30 s of service managers.
_METADATA_FLUSH_TIMEOUT_S: Final = 6.0
# On a full disk, a write waits for space.
_SAVE_TIMEOUT_S: Final = 1.0


class CloudTier:
    """Owns the cloud tier's components and background tasks.

    Create it on the event loop after the disk tier, call ``open`` once, then start ``run`` as a
    task. Reads work immediately, because everything read from the bucket is verified.
    """

    def __init__(
        self,
        log: LocalLog,
        remote: RemoteStore,
        membership: Membership,
        *,
        cluster_id: str,
        age_s: float,
        local_bytes_max: int,
        run: RunInPool,
        locate: Callable[[ReadRequest, int], CloudReadRequest | UnverifiedPage],
        compact_keys: Callable[[], Awaitable[None]] | None = None,
        builds_max: int = 2,
        cache_bytes: int = COLD_CACHE_BYTES,
    ) -> None:
        self._local_log: Final = log
        self._membership: Final = membership
        planner = UploadPlanner(
            age_s=int(age_s),
            local_bytes_max=local_bytes_max,
            leads=not log.disk.is_replica,
            builds_max=builds_max,
        )
        connection = Connection(log, remote, membership, planner, cluster_id)
        self._unreadable: Final = UnreadableSegments(log, connection.prefix)
        self._lost_batches: Final = LostBatches(log)
        preparation = Preparation(
            log,
            planner,
            flush=self._release_log,
            expedite=self.expedite_uploads,
            compact_keys=compact_keys,
            is_writable=connection.owns_bucket,
            archived_partitions=self._unreadable.archived_partitions,
            recheck_archived=self._unreadable.refresh,
        )
        self._connection: Final = connection
        self._maintenance: Final = Maintenance(connection, preparation, run, age_s)
        self._uploads: Final = Uploads(connection, self._maintenance.janitor, self._lost_batches)
        missing = MissingSegments(log, self._maintenance.read_repair.request)
        self.reads: Final = CloudReader(
            remote,
            connection.prefix,
            run=run,
            locate=locate,
            find_range=PartitionLocator(log.engine, log.catalogue).find_cloud_range,
            load_hidden=partial(load_hidden_ranges, log.store.state),
            check_store=connection.session.check_connection,
            skip_expired=missing.skip_expired,
            require_current=missing.require_current,
            cache_bytes=cache_bytes,
            on_unreadable=self._unreadable.add,
        )
        self._audit: Final = Audit(connection, self.reads, self._unreadable, self._lost_batches)
        self._flushes: Final = Flushes(
            log,
            membership,
            request_upload=self._uploads.early_uploader.request,
            covered_lsn=self._covered_lsn,
            fault=lambda: self.fault()[1],
            flush_metadata=connection.flush_cluster_metadata,
        )
        self.throttle: Final = PublishThrottle(log.engine)

        # The components that the rest of the node calls.
        self.place: Final[StoreLocation] = remote.place
        self.catalogue: Final = log.catalogue
        self.admission: Final = connection.admission
        self.binding: Final = connection.binding
        self.fencing: Final = connection.fencing
        self.outage: Final = connection.outage
        self.receipts: Final = connection.receipts
        self.recorder: Final = connection.recorder
        self.session: Final = connection.session
        self.slots: Final = connection.slots
        self.janitor: Final = self._maintenance.janitor
        self.merger: Final = self._maintenance.merger
        self.read_repair: Final = self._maintenance.read_repair
        self.reclaimer: Final = self._maintenance.reclaimer
        self.revisions: Final = self._maintenance.revisions
        self.rewriter: Final = self._maintenance.rewriter
        self.early_uploader: Final = self._uploads.early_uploader

    @property
    def preferred_leaders(self) -> frozenset[str]:
        """The peers that should lead this node's slots, because it cannot upload them."""
        return self.outage.preferred_leaders or self._uploads.handover.preferred_leaders

    async def open(self) -> None:
        """Connect to the bucket. Raises StoreRefused or StartError if the node must not start."""
        await self.session.open()

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        await asyncio.gather(
            self._run_after_bucket_agreed(), self.outage.run(), self._maintenance.run()
        )

    async def prepare_shutdown(self) -> None:
        """Store the audit's findings and, on a replica, bring the metadata object up to date.

        Call this before transferring leadership. It waits a few seconds at most, because the upload
        needs the leaders of all slots, and the other nodes may be shutting down too.
        """
        with suppress(SprawlError, TimeoutError):
            await asyncio.wait_for(self._unreadable.save(), _SAVE_TIMEOUT_S)
        if not self._local_log.disk.is_replica or not self.session.is_connected:
            return
        reason = "timed out during shutdown"
        try:
            async with asyncio.timeout(_METADATA_FLUSH_TIMEOUT_S):
                while self._membership.has_quorum() and not self.recorder.ownership.fence_reason:
                    try:
                        await self._connection.flush_cluster_metadata()
                    except SprawlError as error:
                        reason = error.detail
                        await asyncio.sleep(RETRY_INTERVAL_S)
                    else:
                        return
        except TimeoutError:
            _log.warning(
                "cannot upload the metadata object; a restore would miss recent changes: %s", reason
            )

    async def flush_metadata(self) -> None:
        """On the coordinator, bring the metadata object up to date. Raises SprawlError."""
        await self._connection.metadata_writer.flush()

    async def stop(self) -> None:
        """Stop the metadata writer, pending reads and the worker process."""
        await self._connection.metadata_writer.stop()
        self.slots.stop()
        self._maintenance.usage_meter.stop()
        await self.reads.stop()
        await self._connection.prefix.remote.worker.stop()

    def lead(self, epoch: int) -> None:
        """Become the coordinator. ``epoch`` must exceed that of every previous coordinator.

        The local log does not have to be committed or sealed yet.
        """
        self.recorder.lead(epoch)
        self._connection.scheduler.notify(plan.Elected())

    def follow(self) -> None:
        """Step down as the coordinator."""
        self.recorder.lead(None)
        self._connection.scheduler.notify(plan.Deposed())

    def request_sealed_upload(self) -> None:
        """Schedule the metadata and all sealed windows for upload, regardless of their age."""
        self._connection.metadata_writer.request()
        if windows := self._local_log.windows.all:
            self.early_uploader.request(windows[-1].end_lsn)

    async def flush(self) -> None:
        """Schedule everything in the local log for immediate upload."""
        await self._local_log.disk.evict_memory()
        self.request_sealed_upload()

    async def flush_cluster(self) -> None:
        """Schedule the messages of all slots for upload. Raises Unavailable if a leader fails to."""
        await self.flush()
        if not self._local_log.disk.is_replica or (peers := self._membership.peers()) is None:
            return
        try:
            await asyncio.gather(*(peers.call(one, FlushLog()) for one in peers.uploaders()))
        except SprawlError as error:
            detail = f"a slot leader did not schedule its upload: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error
        # The other leaders have checkpointed their subscriptions now.
        self._connection.metadata_writer.request()

    async def poll_flush(self, flush_id: str) -> FlushProgress:
        """Start uploading all current messages for a new ``flush_id``, and return the progress."""
        return await self._flushes.poll_cluster(flush_id)

    async def poll_local_flush(self, flush_id: str) -> str:
        """Serve a peer's ``PollFlush``. Return why this node's log is not uploaded yet, or ""."""
        return await self._flushes.poll_local(flush_id)

    def track_transactions(self, writes: Callable[[], TransactionWrites]) -> None:
        """Set the function that counts what transactions have appended on this node."""
        self._connection.transaction_scanner.writes = writes

    @asynccontextmanager
    async def pause_commits(self) -> AsyncIterator[None]:
        """On the coordinator, keep each build and each merge in all of its slots or in none."""
        epoch = self.recorder.epoch
        if epoch is not None and self.recorder.ownership.is_new_term:
            # A new coordinator learns of an interrupted merge from this check.
            with suppress(SprawlError):
                await self.recorder.ownership.check()
        async with nullcontext() if epoch is None else self.recorder.exclusive(epoch):
            yield

    async def watermarks(self) -> dict[int, int]:
        """Return the upload watermarks in the local catalogue."""
        return dict(await asyncio.to_thread(self.catalogue.watermarks))

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        """Free disk space by uploading the oldest sealed log windows, regardless of their age.

        By default, drop the oldest window even if a lagging replica needs it. With ``ahead_bytes``,
        upload that many bytes in advance and retain them for lagging replicas as usual.
        """
        if windows := self._local_log.windows.all:
            if not ahead_bytes:
                self._uploads.window_tracker.reclaim(windows[0].end_lsn)
            until_lsn = windows[0].first_lsn + ahead_bytes
            last = next((one for one in windows if one.end_lsn >= until_lsn), windows[-1])
            self.early_uploader.request(last.end_lsn)

    def expedite_uploads(self) -> None:
        """Stop pacing until all due windows are uploaded."""
        self._connection.scheduler.notify(plan.Expedited())

    def release_windows(self, end_lsn: int) -> str:
        """Upload and drop the windows below ``end_lsn`` now. Return why uploads fail, or ""."""
        self._uploads.window_tracker.reclaim(end_lsn)
        self.early_uploader.request(end_lsn)
        return self.fault()[1]

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Read the local log entry at an offset for a peer. Empty if it is deleted or corrupt."""
        return await self._local_log.disk.read_entry(topic_id, partition, offset)

    def stats(self) -> CloudStats:
        """Return the status and statistics of the tier."""
        covered_lsn = self._covered_lsn()
        waiting = [w for w in self._local_log.windows.all if w.records and w.end_lsn > covered_lsn]
        now_ns = self._local_log.now_ns()
        stats = self.reads.stats
        oldest_ns, newest_ns = self.catalogue.time_range
        fence_reason = self.recorder.ownership.fence_reason
        return CloudStats(
            endpoint=self.place.url,
            bucket=self.place.bucket,
            prefix=self._connection.prefix.path,
            is_degraded=self._connection.health.error is not None or bool(fence_reason),
            error=fence_reason or self._connection.health.error or "",
            is_fenced=bool(fence_reason),
            is_forking=self.fencing.is_forking,
            fork_status=self.fencing.fork_status,
            is_fencing_atomic=self.fencing.is_atomic,
            segments_count=self.catalogue.segments_count,
            stored_bytes=self.catalogue.stored_bytes,
            oldest_ns=oldest_ns,
            newest_ns=newest_ns,
            moved_windows=self._uploads.window_tracker.dropped_count,
            uploaded_bytes=self._uploads.steps.uploaded_bytes,
            throttled_s=self.throttle.throttled_s,
            publish_rate_limit=self.throttle.bytes_per_s,
            blocking_transactions=self._uploads.deferred_slots.blocking_transactions,
            waiting_windows=len(waiting),
            lag_s=max(0, now_ns - waiting[0].newest_ns) / SECOND_NS if waiting else 0.0,
            reads=stats.reads,
            requests=stats.requests,
            fetched_bytes=stats.fetched_bytes,
            kept_reads=stats.kept_reads,
            failed_reads=stats.failed,
            corrupt=self.reads.corrupt,
            corrupt_count=self.reads.corrupt_count,
        )

    async def reclaimable_bytes(self) -> int:
        """Estimate the bytes of removed messages in the segments of this node's slots."""
        return await self._maintenance.usage_meter.reclaimable_bytes()

    def fault(self) -> tuple[str, str]:
        """Return the state that prevents uploads and its cause, or empty strings.

        The state is ``fenced``, ``unreachable``, ``failing``, ``blocked`` or ``pending``.
        """
        if reason := self.recorder.ownership.fence_reason:
            return "fenced", reason
        if self.session.is_connected and (reason := self._connection.write_probe.error):
            return "failing", reason
        if self._connection.health.error is None:
            # Each leader reports its own partitions.
            blocking = self._uploads.deferred_slots.blocking_transactions
            led = (
                set(self._local_log.engine.transactions.open_transactions()) if blocking else set()
            )
            reason = describe_blocked_uploads([one for one in blocking if one in led])
            return "blocked" if reason else "", reason
        if self._connection.health.error == self.binding.pending_reason:
            return "pending", self._connection.health.error
        return (
            "failing" if self.session.is_connected else "unreachable",
            self._connection.health.error,
        )

    def problems(self) -> dict[str, str]:
        """Return the lost or unreadable data and the harmful bucket rules, by problem code."""
        details: dict[str, list[str]] = {}
        for source in (self._unreadable, self._lost_batches, self._audit.rules):
            for code, detail in source.problems():
                details.setdefault(code, []).append(detail)
        return {code: "; ".join(of_code) for code, of_code in details.items()}

    def _covered_lsn(self) -> int:
        return max(self._connection.planner.covered_lsn, self._uploads.window_tracker.covered_lsn)

    async def _run_after_bucket_agreed(self) -> None:
        await self._connection.wait_until_bound()
        await asyncio.gather(
            self._uploads.run(),
            self._uploads.handover.run(self.poll_flush),
            self._connection.run(),
            self._audit.run(),
        )

    async def _release_log(self) -> None:
        """Schedule the local log for upload and deletion, even if a replica that is down lacks it."""
        await self.flush()
        for newest in self._local_log.windows.all[-1:]:
            self.release_windows(newest.end_lsn)
