"""Serve the coordinator's requests for the slots that this node leads."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from sprawl.cloud.commit import segment_scans, usage_tracking
from sprawl.cloud.commit import slot_requests as requests
from sprawl.cloud.commit import slot_scans as scans
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.commit.recovery_point import RecoveryPoint
from sprawl.cloud.commit.remainders import Remainders
from sprawl.cloud.commit.segment_expiry import expire_segments
from sprawl.cloud.commit.segment_usage import scan_usage
from sprawl.cloud.commit.slot_requests import SlotReport, SlotRequest
from sprawl.cloud.commit.upload_scans import UploadScanner
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.errors import Unavailable
from sprawl.log.catalogue.manifest_records import Record
from sprawl.rpc.leaders import no_leader_error

# A slot without a quorum holds up the coordinator for at most this long.
_TIMEOUT_S: Final = 20.0


class SlotService:
    """Runs operations on the led slots whose catalogue is current, and omits the other slots."""

    def __init__(
        self,
        log: LocalLog,
        manifests: ManifestLog,
        *,
        has_metadata: Callable[[], bool],
        recovery_point: RecoveryPoint,
        window_queries: WindowQueries,
    ) -> None:
        self.log: Final = manifests
        self._has_metadata: Final = has_metadata
        self._recovery_point: Final = recovery_point
        self._local_log: Final = log
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._log_store: Final = log.store
        self._catalogue: Final = log.catalogue
        self._window_queries: Final = window_queries
        self._upload_scanner: Final = UploadScanner(log, window_queries)
        self._settled_versions: Final[usage_tracking.SettledVersions] = {}
        self._remainders: Final = Remainders()
        self._tasks: Final[set[asyncio.Task[SlotReport]]] = set()

    async def serve(self, request: SlotRequest) -> SlotReport:
        """Serve a request. Raises Unavailable if it times out; it may still take effect then."""
        removes_data = isinstance(request.operation, requests.Expire | requests.GetUsage)
        if removes_data and not self._has_metadata():
            # The data of an unknown topic counts as unreadable.
            raise Unavailable("a leader's topic metadata is not current", retry_after_s=1)
        report = await self._serve_with_timeout(request)
        if isinstance(request.operation, requests.GetState):
            # Receipts move out of their transaction's record, so they are read after it.
            await self._recovery_point.flush_receipts()
        return report

    async def _serve_with_timeout(self, request: SlotRequest) -> SlotReport:
        if not self._disk.is_replica:
            return await self._serve_locked(request)
        # Cancellation could separate the appended records from the catalogue.
        task = asyncio.create_task(self._serve_locked(request), name="cloud.slot_request")
        self._tasks.add(task)
        task.add_done_callback(self._forget_task)
        await asyncio.wait([task], timeout=_TIMEOUT_S)
        if not task.done():
            raise Unavailable("the manifest records are not committed yet", retry_after_s=1)
        return task.result()

    def stop(self) -> None:
        """Cancel the requests in progress."""
        for task in self._tasks:
            task.cancel()

    def _forget_task(self, task: asyncio.Task[SlotReport]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            # After a timeout, the retry reports the error.
            task.exception()

    async def _serve_locked(self, request: SlotRequest) -> SlotReport:
        async with self.log.lock(request.epochs) as slots:
            if not slots:
                return SlotReport()
            try:
                report = await self._run_operation(request.operation, slots)
            except BaseException:
                self.log.invalidate(slots)
                raise
        report = await self._scan_unlocked(request.operation, report)
        if not set(self.log.slots_still_led(request.epochs)).issuperset(report.slots):
            # The slot may have been dropped from this node during the scan.
            raise no_leader_error("a slot's leader changed")
        return report

    async def _scan_unlocked(
        self, operation: requests.SlotOperation, report: SlotReport
    ) -> SlotReport:
        """Run the reads that can take long. Other requests would find locked slots unavailable."""
        log, catalogue, slots = self._local_log, self._catalogue, report.slots
        match operation:
            case requests.ListSegments(prefix, with_sizes):
                return await asyncio.to_thread(
                    segment_scans.list_segments, catalogue, slots, prefix, with_sizes=with_sizes
                )
            case requests.Expire(keys=[]):
                await usage_tracking.refresh_usage(log, self._settled_versions)
                report.candidates = await asyncio.to_thread(
                    usage_tracking.unreadable_candidates, catalogue
                )
            case requests.GetUsage([], is_full):
                is_current = await usage_tracking.refresh_usage(log, self._settled_versions)
                report.candidates = await asyncio.to_thread(
                    usage_tracking.rewrite_candidates, catalogue, is_full=is_full
                )
                is_truncated = len(report.candidates) >= usage_tracking.CANDIDATES_MAX
                report.has_more_candidates = is_truncated or not is_current
                report.has_segments = catalogue.segments_count > 0
            case requests.GetUsage(keys):
                report = await asyncio.to_thread(scan_usage, log, slots, keys)
                # A restart must not bring back a topic or offsets whose rows are gone.
                await self._disk.save_start_offsets()
        return report

    async def _run_operation(
        self, operation: requests.SlotOperation, slots: list[int]
    ) -> SlotReport:
        report, catalogue = SlotReport(slots), self._catalogue
        match operation:
            case requests.Append(records):
                await self._append({slot: records.get(slot, []) for slot in slots})
            case requests.GetCovers(with_transactions):
                report.covers = await asyncio.to_thread(scans.read_covers, catalogue, slots)
                if with_transactions:
                    led = self.log.led_epochs()
                    epochs = {slot: led[slot] for slot in slots if slot in led}
                    times = await self._recovery_point.report(epochs)
                    report.oldest_local_ns, report.upload_target_ns = times
                    report.uploaded_until_ns = await self._upload_scanner.uploaded_until_ns(epochs)
            case requests.ListSequences(ranges):
                report = await asyncio.to_thread(
                    segment_scans.list_sequences, catalogue, slots, ranges
                )
            case requests.DescribeParts():
                report = await asyncio.to_thread(
                    segment_scans.describe_parts, catalogue, slots, operation
                )
            case requests.Expire():
                report = await expire_segments(self._local_log, self.log, slots, operation)
            case requests.LocateUpload(lasts):
                ours = {slot: lasts.get(slot, -1) for slot in slots}
                end_lsn = await self._window_queries.query(
                    self._window_queries.upload_end_lsn, ours
                )
                report.ahead, report.pending = end_lsn is None, bool(end_lsn)
            case requests.CountParts(lasts, part):
                report.part_counts = await asyncio.to_thread(
                    segment_scans.count_parts, catalogue, {s: lasts.get(s, 0) for s in slots}, part
                )
            case requests.Seal():
                await self._disk.seal_until_now()
            case requests.GetRemainder(token):
                report.subscriptions, report.remainder = self._remainders.take(token)
            case requests.GetState(with_offsets, point_ns, upload_target_ns):
                if point_ns:
                    await self._recovery_point.advance(point_ns, upload_target_ns)
                report, omitted = await asyncio.to_thread(
                    scans.scan_subscription_records,
                    self._engine,
                    self._log_store,
                    slots,
                    with_offsets=with_offsets,
                    point_ns=point_ns,
                )
                report.covers = await asyncio.to_thread(scans.read_covers, catalogue, report.slots)
                report.remainder = self._remainders.put(omitted)
        return report

    async def _append(self, recorded: Mapping[int, list[Record]]) -> None:
        records = [record for of_slot in recorded.values() for record in of_slot]
        updates = await self._window_queries.query(
            self._catalogue.plan, records, self._window_queries.window_ends
        )
        # A repeated record must not follow a newer one with the same key.
        if updates:
            await self.log.commit([(one.slot, recorded[one.slot]) for one in updates], updates)
