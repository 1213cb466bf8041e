"""Assemble and run the cloud tier of a node.

Invariants:

- A window leaves the disk only after its objects were read back and its manifest records in
  ``$sys.manifest`` are durable.
- Nothing blocks the event loop, and an unreachable store blocks neither publishing nor startup.
- In a cluster, each node uploads the slots it leads, under a permit from the coordinator.
- If the tier is enabled on an existing cluster, uploads wait until all nodes use one bucket.

See docs/design/cloud.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.clock import SECOND_NS
from sprawl.cloud.cleanup.compaction import SegmentRewriter
from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.cleanup.preparation import Preparation
from sprawl.cloud.cleanup.reclaimer import Reclaimer
from sprawl.cloud.cleanup.revisions import Revisions
from sprawl.cloud.cleanup.usage_meter import UsageMeter
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.commit.metadata import METADATA_KEY
from sprawl.cloud.commit.metadata_writer import MetadataWriter
from sprawl.cloud.commit.receipt_uploader import ReceiptUploader
from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.commit.recovery_point import RecoveryPoint
from sprawl.cloud.commit.slot_leaders import RETRY_INTERVAL_S
from sprawl.cloud.commit.slot_service import SlotService
from sprawl.cloud.commit.transaction_scans import TransactionScanner
from sprawl.cloud.connection.admission import ReplicaAdmission
from sprawl.cloud.connection.binding import BucketBinding
from sprawl.cloud.connection.fencing_driver import Fencing
from sprawl.cloud.connection.outage import OutageMonitor
from sprawl.cloud.connection.session import BucketSession
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.deferred_slots import DeferredSlots
from sprawl.cloud.plan.health import Health
from sprawl.cloud.plan.interfaces import LocalLog, Peers
from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.plan.scheduler import POLL_INTERVAL_S, Scheduler
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.cloud.pressure.throttle import PublishThrottle
from sprawl.cloud.read.hidden_rows import load_hidden_ranges
from sprawl.cloud.read.reader import CloudReader
from sprawl.cloud.stats import CloudStats, TransactionWrites, describe_blocked_uploads
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import cluster_prefix
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.prefix import Prefix
from sprawl.cloud.upload.builder import SegmentBuilder
from sprawl.cloud.upload.coordinator_client import CoordinatorClient
from sprawl.cloud.upload.early_uploader import EarlyUploader
from sprawl.cloud.upload.pacing import UploadPacing
from sprawl.cloud.upload.steps import UploadSteps
from sprawl.cloud.upload.uploader import Uploader
from sprawl.cloud.upload.window_tracker import WindowTracker
from sprawl.errors import SprawlError, Unavailable
from sprawl.features import Feature
from sprawl.limits import CLOUD_MANIFEST_APPLY_S, CLOUD_PROBE_INTERVAL_S
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage
from sprawl.log.store.read_pool import RunInPool
from sprawl.native_types import ReadRequest

_log: Final = logging.getLogger("sprawl.log")
# With the leadership transfer and the drain, this has to fit in the 30 s of service managers.
_METADATA_FLUSH_TIMEOUT_S: Final = 6.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """The cloud tier's view of this node's cluster. The defaults suit a standalone node."""

    peers: Callable[[], Peers | None] = lambda: None
    """Returns None on a standalone node. Raises Unavailable while membership is unknown."""
    may_claim: Callable[[], bool] = lambda: True
    """Returns False while the node may still discard its log to join a cluster."""
    has_metadata: Callable[[], bool] = lambda: True
    """Returns whether this node knows the current topics of all slots."""
    prepare_log: Callable[[], Awaitable[None]] | None = None
    """Must succeed before the first upload, if the tier was enabled on an existing cluster."""
    supports: Callable[[Feature], bool] = lambda _: True
    """Returns whether every member supports a feature."""
    can_flush_metadata: Callable[[], bool] = lambda: False
    """Returns whether the cluster has a quorum, and all its members support ``flush_metadata``."""
    broker_ids: Callable[[], dict[str, int]] = dict
    """Returns the Kafka broker id of each member, for the metadata object."""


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
    ) -> None:
        engine, disk, catalogue, peers = log.engine, log.disk, log.catalogue, membership.peers
        self.place: Final[StoreLocation] = remote.place
        self.catalogue: Final = catalogue
        self.throttle: Final = PublishThrottle(engine)
        self._worker: Final = remote.worker
        self._engine: Final = engine
        self._disk: Final = disk
        self._windows: Final = log.windows
        self._now_ns: Final = log.now_ns
        self._peers: Final = peers
        self._prepare_log: Final = membership.prepare_log
        self._has_metadata: Final = membership.has_metadata
        self._broker_ids: Final = membership.broker_ids
        self._can_flush_metadata: Final = membership.can_flush_metadata
        cluster_id = catalogue.owner_record().for_history(catalogue.history()).fork_id or cluster_id
        window_queries = WindowQueries(log.store, log.windows, catalogue, disk)
        self._planner: Final = UploadPlanner(
            age_s=int(age_s),
            local_bytes_max=local_bytes_max,
            leads=not disk.is_replica,
            builds_max=builds_max,
        )
        self._scheduler: Final = Scheduler(self._planner, log.now_ns)
        self.binding: Final = BucketBinding(remote, catalogue, disk, peers)
        self._transaction_scanner: Final = TransactionScanner(log, window_queries)
        self._prefix: Final = Prefix(remote, cluster_prefix(cluster_id))
        manifests = ManifestLog(log)
        self.receipts: Final[ReceiptUploader] = ReceiptUploader(
            log, manifests, self._prefix, self._history_if_owner
        )
        self._recovery_point: Final = RecoveryPoint(
            log,
            self._transaction_scanner,
            notify=self._scheduler.notify,
            flush_receipts=self.receipts.flush,
        )
        self.slots: Final = SlotService(
            log,
            manifests,
            has_metadata=membership.has_metadata,
            recovery_point=self._recovery_point,
            window_queries=window_queries,
        )
        self.recorder: Final[Recorder] = Recorder(
            log,
            prefix=self._prefix,
            service=self.slots,
            peers=peers,
            history=lambda: self.session.history,
            # The session depends on the recorder, so it is looked up late.
            check_contact=lambda: self.session.check_connection(),  # noqa: PLW0108
            may_grant=lambda: (
                self._coordinator_client.assignment is not None
                and self._planner.has_removed_orphans
            ),
            notify=self._scheduler.notify,
        )
        self._ownership: Final = self.recorder.ownership
        self._health: Final = Health(
            lambda: self._worker.is_stopped or bool(self._ownership.fence_reason)
        )
        self.session: Final[BucketSession] = BucketSession(
            log,
            cluster_id=cluster_id,
            binding=self.binding,
            recorder=self.recorder,
            planner=self._planner,
            health=self._health,
            peers=peers,
            may_claim=membership.may_claim,
        )
        self.reads: Final = CloudReader(
            remote,
            self._prefix,
            run=run,
            locate=locate,
            load_hidden=partial(load_hidden_ranges, log.store.state),
            check_store=self.session.check_connection,
            skip_expired=self._skip_expired,
            require_current=self._require_current_segment,
        )
        self.fencing: Final = Fencing(
            self.recorder,
            peers=peers,
            is_bound=self.session.is_bound,
            switch_prefix=self._switch_prefix,
        )
        self._coordinator_client: Final[CoordinatorClient] = CoordinatorClient(
            self.recorder, self.fencing, peers
        )
        self._deferred_slots: Final = DeferredSlots(log, window_queries)
        self._window_tracker: Final = WindowTracker(
            log,
            deferred=self._deferred_slots,
            planner=self._planner,
            leads_any_slot=lambda: bool(engine.led_slots()),
            # Waiting for the other nodes can take arbitrarily long.
            trusts_indexes=not self.binding.is_waiting,
        )
        self.early_uploader: Final = EarlyUploader(
            log,
            scheduler=self._scheduler,
            coordinator=self._coordinator_client,
            health=self._health,
            window_queries=window_queries,
            peers=peers,
        )
        self._pacing: Final = UploadPacing(self._planner, remote)
        self._builder: Final = SegmentBuilder(
            log,
            remote=remote,
            recorder=self.recorder,
            window_queries=window_queries,
            peers=peers,
            transactions=self._transaction_scanner,
            supports=membership.supports,
            pacing=self._pacing,
        )
        self._upload_steps: Final = UploadSteps(
            log,
            session=self.session,
            builder=self._builder,
            deferred=self._deferred_slots,
            coordinator=self._coordinator_client,
        )
        self.revisions: Final = Revisions(log, self.recorder, owner_epoch=self._epoch_if_may_write)
        self.janitor: Final = Janitor(
            log, self.recorder, on_stray_revision=self.revisions.invalidate
        )
        self._uploader: Final = Uploader(
            scheduler=self._scheduler,
            session=self.session,
            tracker=self._window_tracker,
            steps=self._upload_steps,
            pacing=self._pacing,
            deferred=self._deferred_slots,
            coordinator=self._coordinator_client,
            early_uploader=self.early_uploader,
            janitor=self.janitor,
            disk=disk,
            supports=membership.supports,
        )
        self.admission: Final = ReplicaAdmission(
            log,
            place=remote.place,
            session=self.session,
            binding=self.binding,
            recorder=self.recorder,
            scheduler=self._scheduler,
            window_queries=window_queries,
        )
        self.outage: Final = OutageMonitor(
            log,
            session=self.session,
            health=self._health,
            permits=self.recorder.permits,
            claim=lambda: self.admission.claim,
            peers=peers,
        )
        self._metadata_writer: Final = MetadataWriter(
            log,
            recorder=self.recorder,
            epoch=self._epoch_if_may_write,
            upload=self._upload_metadata,
            broker_ids=self._broker_ids,
        )
        self.rewriter: Final = SegmentRewriter(
            engine, catalogue, self.revisions, run, peers=peers, is_writable=self._owns_bucket
        )
        self.reclaimer: Final = Reclaimer(
            self.recorder,
            self.revisions,
            Preparation(
                log,
                self._planner,
                flush=self._release_log,
                expedite=self.expedite_uploads,
                compact_keys=compact_keys,
                is_writable=self._owns_bucket,
            ),
            peers=peers,
            is_supported=lambda: membership.supports(Feature.BUCKET_RECLAIM),
        )
        self._usage_meter: Final = UsageMeter(log)

    async def open(self) -> None:
        """Connect to the bucket. Raises StoreRefused or StartError if the node must not start."""
        await self.session.open()

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        await asyncio.gather(
            self._run_after_bucket_agreed(), self.outage.run(), self.reclaimer.run()
        )

    async def prepare_shutdown(self) -> None:
        """On a replica, wait a few seconds at most until the metadata object is up to date.

        Call this before transferring leadership. The upload needs the leaders of all slots, and
        the other nodes may be shutting down too.
        """
        if not self._disk.is_replica or not self.session.is_connected:
            return
        reason = "timed out during shutdown"
        try:
            async with asyncio.timeout(_METADATA_FLUSH_TIMEOUT_S):
                while self._can_flush_metadata() and not self._ownership.fence_reason:
                    try:
                        peers = self._peers()
                        await (peers if peers and peers.is_remote(0) else self).flush_metadata()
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
        await self._metadata_writer.flush()

    async def stop(self) -> None:
        """Stop the metadata writer, pending reads and the worker process."""
        await self._metadata_writer.stop()
        self.slots.stop()
        self._usage_meter.stop()
        await self.reads.stop()
        await self._worker.stop()

    def lead(self, epoch: int) -> None:
        """Become the coordinator. ``epoch`` must exceed that of every previous coordinator.

        The local log does not have to be committed or sealed yet.
        """
        self.recorder.lead(epoch)
        self._scheduler.notify(plan.Elected())

    def follow(self) -> None:
        """Step down as the coordinator."""
        self.recorder.lead(None)
        self._scheduler.notify(plan.Deposed())

    async def check_store(self) -> str:
        """Return why the bucket cannot be written to now, or "" if it can."""
        return await self.session.check_writable()

    async def fork(self) -> None:
        """Start moving a fenced cluster to a new prefix; ``stats`` reports the progress."""
        await self.fencing.start_fork()

    def request_sealed_upload(self) -> None:
        """Schedule the metadata and all sealed windows for upload, regardless of their age."""
        self._metadata_writer.request()
        if windows := self._windows.all:
            self.early_uploader.request(windows[-1].end_lsn)

    async def flush(self) -> None:
        """Schedule everything in the local log for immediate upload."""
        await self._disk.evict_memory()
        self.request_sealed_upload()

    async def flush_cluster(self) -> None:
        """Schedule the messages of all slots for upload. Raises Unavailable if a leader fails to."""
        await self.flush()
        if not self._disk.is_replica or (peers := self._peers()) is None:
            return
        try:
            await asyncio.gather(*map(peers.flush, peers.uploaders()))
        except SprawlError as error:
            detail = f"a slot leader did not schedule its upload: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error
        # The other leaders have checkpointed their subscriptions now.
        self._metadata_writer.request()

    def track_transactions(self, writes: Callable[[], TransactionWrites]) -> None:
        """Set the function that counts what transactions have appended on this node."""
        self._transaction_scanner.writes = writes

    def pause_commits(self) -> AbstractAsyncContextManager[None]:
        """On the coordinator, return a context in which each build is in all of its slots or none."""
        epoch = self.recorder.epoch
        return nullcontext() if epoch is None else self.recorder.exclusive(epoch)

    async def watermarks(self) -> dict[int, int]:
        """Return the upload watermarks in the local catalogue."""
        return dict(await asyncio.to_thread(self.catalogue.watermarks))

    def make_room(self, *, ahead_bytes: int = 0) -> None:
        """Free disk space by uploading the oldest sealed log windows, regardless of their age.

        By default, drop the oldest window even if a lagging replica needs it. With ``ahead_bytes``,
        upload that many bytes in advance and retain them for lagging replicas as usual.
        """
        if windows := self._windows.all:
            if not ahead_bytes:
                self._window_tracker.reclaim(windows[0].end_lsn)
            until_lsn = windows[0].first_lsn + ahead_bytes
            last = next((one for one in windows if one.end_lsn >= until_lsn), windows[-1])
            self.early_uploader.request(last.end_lsn)

    def expedite_uploads(self) -> None:
        """Stop pacing until all due windows are uploaded."""
        self._scheduler.notify(plan.Expedited())

    def release_windows(self, end_lsn: int) -> str:
        """Upload and drop the windows below ``end_lsn`` now. Return why uploads fail, or ""."""
        self._window_tracker.reclaim(end_lsn)
        self.early_uploader.request(end_lsn)
        return self.fault()[1]

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Read the local log entry at an offset for a peer. Empty if it is deleted or corrupt."""
        return await self._disk.read_entry(topic_id, partition, offset)

    def stats(self) -> CloudStats:
        """Return the status and statistics of the tier."""
        covered_lsn = max(self._planner.covered_lsn, self._window_tracker.covered_lsn)
        waiting = [w for w in self._windows.all if w.records and w.end_lsn > covered_lsn]
        now_ns = self._now_ns()
        stats = self.reads.stats
        oldest_ns, newest_ns = self.catalogue.time_range
        fence_reason = self._ownership.fence_reason
        return CloudStats(
            endpoint=self.place.url,
            bucket=self.place.bucket,
            prefix=self._prefix.path,
            is_degraded=self._health.error is not None or bool(fence_reason),
            error=fence_reason or self._health.error or "",
            is_fenced=bool(fence_reason),
            is_forking=self.fencing.is_forking,
            fork_status=self.fencing.fork_status,
            is_fencing_atomic=self.fencing.is_atomic,
            segments_count=self.catalogue.segments_count,
            stored_bytes=self.catalogue.stored_bytes,
            oldest_ns=oldest_ns,
            newest_ns=newest_ns,
            moved_windows=self._window_tracker.dropped_count,
            uploaded_bytes=self._upload_steps.uploaded_bytes,
            throttled_s=self.throttle.throttled_s,
            publish_rate_limit=self.throttle.bytes_per_s,
            blocking_transactions=self._deferred_slots.blocking_transactions,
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
        return await self._usage_meter.reclaimable_bytes()

    def fault(self) -> tuple[str, str]:
        """Return the state that prevents uploads and its cause, or empty strings.

        The state is ``fenced``, ``unreachable``, ``failing``, ``blocked`` or ``pending``.
        """
        if reason := self._ownership.fence_reason:
            return "fenced", reason
        if self._health.error is None:
            # Each leader reports its own partitions.
            blocking = self._deferred_slots.blocking_transactions
            led = set(self._engine.transactions.open_transactions()) if blocking else set()
            reason = describe_blocked_uploads([one for one in blocking if one in led])
            return "blocked" if reason else "", reason
        if self._health.error == self.binding.pending_reason:
            return "pending", self._health.error
        return "failing" if self.session.is_connected else "unreachable", self._health.error

    async def _run_after_bucket_agreed(self) -> None:
        await self.session.wait_for_binding()
        while self.binding.claim and self._prepare_log is not None:
            try:
                await self._prepare_log()
                break
            except SprawlError as error:
                self._health.fail(error.detail)
                await asyncio.sleep(POLL_INTERVAL_S)
        await asyncio.gather(
            self._uploader.run(),
            self._pacing.run(),
            self._resolve_permits(),
            self.early_uploader.run(),
            self._metadata_writer.run(),
            self._recovery_point.run(),
            self.receipts.run(),
            self.fencing.run(),
            self._probe_bucket(),
        )

    async def _release_log(self) -> None:
        """Schedule the local log for upload and deletion, even if a replica that is down lacks it."""
        await self.flush()
        for newest in self._windows.all[-1:]:
            self.release_windows(newest.end_lsn)

    async def _probe_bucket(self) -> None:
        """Detect an outage even while there is nothing to upload or read."""
        while True:
            await asyncio.sleep(CLOUD_PROBE_INTERVAL_S)
            if not self._ownership.fence_reason:
                await self.session.check_connection()

    async def _resolve_permits(self) -> None:
        """On the coordinator, commit or clean up abandoned uploads every second."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            is_busy = self.recorder.permits.is_busy or self.recorder.has_open_builds
            if is_busy and not self._ownership.fence_reason:
                await self._health.attempt(self.recorder.resolve_permits())
            if self.revisions.has_stray_revisions:
                await self._health.attempt(self.revisions.recover())

    async def _switch_prefix(self, fork_id: str) -> None:
        """Switch to the new bucket prefix that ``tier fork`` committed. Idempotent."""
        if fork_id != self.session.cluster_id:
            self.session.set_cluster_id(fork_id)
            self._upload_steps.forget_builds()
            self._ownership.forget_previous_prefix()
            self._planner.retry_now()
            self._health.error = None
            _log.warning("the cloud tier continues under the new prefix %s", self._prefix.path)
        await self.session.persist_fork_id(fork_id)

    def _owns_bucket(self) -> bool:
        return self.session.is_bound() and self._ownership.is_owner

    async def _history_if_owner(self) -> str:
        """Return the history id if this cluster owns the bucket, or else ""."""
        if self._disk.is_replica and self.session.is_connected and not self._owns_bucket():
            # A node that has just joined or started may not have checked yet.
            with suppress(SprawlError):
                await self.session.check_connection()
                await self.fencing.sync()
        return self.session.history if self._owns_bucket() else ""

    def _epoch_if_may_write(self) -> int | None:
        """Return the coordinator epoch if this node has caught up and owns the bucket."""
        # A topic that is not known yet would be treated as purged.
        is_ready = (
            self._owns_bucket() and self._planner.has_removed_orphans and self._has_metadata()
        )
        return self.recorder.epoch if is_ready else None

    async def _upload_metadata(self, data: bytes, epoch: int) -> None:
        await self._ownership.acquire()
        self.recorder.require_leading(epoch)
        await self._prefix.put(METADATA_KEY, data)

    async def _require_current_segment(self, cold: CloudReadRequest) -> None:
        """Raise Unavailable if a missing segment was replaced, so that the read is retried.

        A replica applies a replacement only when it seals a window.
        """
        if not self._disk.is_replica:
            return
        try:
            await asyncio.wait_for(self._disk.seal_until_now(), CLOUD_MANIFEST_APPLY_S)
        except TimeoutError:
            raise Unavailable("this replica is still catching up", retry_after_s=1) from None
        if cold.found.key not in await asyncio.to_thread(self.catalogue.segment_keys):
            raise Unavailable(f"{cold.found.key} has been replaced", retry_after_s=1)

    def _skip_expired(self, cold: CloudReadRequest) -> bool:
        """Advance the log start offset past a missing range if it and all older data has expired.

        The coordinator can delete an expired segment before this node applies the deletion. Return
        False if the range should still exist.
        """
        topic_id, partition = cold.request.partition_id
        manifest = SegmentManifest(cold.found.manifest_part)
        ((slot, *_),) = manifest.covers
        now_ns = self._now_ns()
        for found in self.catalogue.ranges(slot, topic_id, partition):
            is_expired = 0 < self._engine.kept_until(found.oldest_ns, found.expiry_ns) < now_ns
            if self._engine.is_needed(topic_id, partition, found.last + 1) and not is_expired:
                return False
            if found.last >= cold.found.last:
                break
        self._engine.skip_cloud_ranges(manifest.spans(topic_id, partition))
        return True
