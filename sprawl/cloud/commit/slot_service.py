"""Serve the coordinator's requests for the slots that this node leads."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

import msgspec

from sprawl.cloud.commit import slot_requests as requests
from sprawl.cloud.commit import slot_scans as scans
from sprawl.cloud.commit.manifest_log import ManifestLog
from sprawl.cloud.commit.recovery_point import RecoveryPoint
from sprawl.cloud.commit.segment_usage import scan_usage
from sprawl.cloud.commit.slot_requests import SlotReport, SlotRequest, decode_message
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.errors import Unavailable
from sprawl.limits import STATES_PUT_MAX
from sprawl.log.catalogue.manifest_records import MANIFEST_STATE, Record
from sprawl.log.catalogue.segments import unapplied_states
from sprawl.log.checkpoint.publisher_ids import expired_publisher_id_keys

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
        self._now_ns: Final = log.now_ns
        self._tasks: Final[set[asyncio.Task[SlotReport]]] = set()

    async def handle(self, body: bytes) -> bytes:
        """Serve an encoded request from the coordinator."""
        return msgspec.msgpack.encode(await self.serve(decode_message(body, SlotRequest)))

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
        # Cancellation could separate the stored catalogue from its cache.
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
            if not set(self.log.slots_still_led(request.epochs)).issuperset(report.slots):
                # The slot may have been dropped from this node during the scan.
                raise Unavailable("a slot's leader changed", code="no_leader", retry_after_s=1)
            return report

    async def _run_operation(self, operation: requests.Operation, slots: list[int]) -> SlotReport:
        report, catalogue = SlotReport(slots), self._catalogue
        match operation:
            case requests.Append(records):
                await self._append({slot: records.get(slot, []) for slot in slots})
            case requests.GetCovers(with_transactions):
                report.covers = await asyncio.to_thread(scans.read_covers, catalogue, slots)
                if with_transactions:
                    led = self.log.led_epochs()
                    times = await self._recovery_point.report(
                        {s: led[s] for s in slots if s in led}
                    )
                    report.oldest_local_ns, report.upload_target_ns = times
            case requests.ListSegments():
                report.slots, parts = await asyncio.to_thread(
                    scans.scan_parts, self._log_store, catalogue, slots
                )
                report.segments = sorted({part.key for part in parts.values()})
            case requests.Expire(release):
                report = await self._expire_segments(slots, set(release))
            case requests.GetUsage():
                report = await self._scan_usage(slots)
            case requests.LocateUpload(lasts):
                ours = {slot: lasts.get(slot, -1) for slot in slots}
                end_lsn = await self._window_queries.query(
                    self._window_queries.upload_end_lsn, ours
                )
                report.ahead, report.pending = end_lsn is None, bool(end_lsn)
            case requests.CountParts(lasts, part):
                report.part_counts = await asyncio.to_thread(
                    lambda: {
                        s: len(catalogue.stored_parts(s, lasts.get(s, 0), part)) for s in slots
                    }
                )
            case requests.Seal():
                await self._disk.seal_until_now()
            case requests.GetState(with_offsets, point_ns, upload_target_ns):
                if point_ns:
                    await self._recovery_point.advance(point_ns, upload_target_ns)
                report = await asyncio.to_thread(
                    scans.scan_subscription_records,
                    self._engine,
                    self._log_store,
                    slots,
                    with_offsets=with_offsets,
                    point_ns=point_ns,
                )
                report.covers = await asyncio.to_thread(scans.read_covers, catalogue, report.slots)
        return report

    async def _append(self, recorded: Mapping[int, list[Record]]) -> None:
        records = [record for of_slot in recorded.values() for record in of_slot]
        states = await self._window_queries.query(
            unapplied_states, records, self._catalogue, self._window_queries.window_ends
        )
        # A repeated record must not follow a newer one with the same key.
        new = {name.partition(b":")[2] for name in states}
        changed = [one for one in recorded.items() if any(key in new for key, _ in one[1])]
        if changed:
            await self.log.commit(changed, states)

    async def _scan_usage(self, slots: list[int]) -> SlotReport:
        report = await asyncio.to_thread(scan_usage, self._local_log, slots)
        # A restart must not bring back a topic or offsets whose rows are gone.
        await self._disk.save_start_offsets()
        return report

    async def _expire_segments(self, slots: list[int], release: Collection[str]) -> SlotReport:
        slots, parts = await asyncio.to_thread(
            scans.scan_parts, self._log_store, self._catalogue, slots
        )
        found = await asyncio.to_thread(
            scans.find_expired, self._engine, list(parts.values()), self._now_ns()
        )
        for manifest, topic_id, partition in found.ranges:
            self._engine.skip_cloud_ranges(manifest.spans(topic_id, partition))
            # Let publishes run between ranges.
            await asyncio.sleep(0)
        keys = {part.key for part in parts.values()}
        if unreadable := keys - found.readable:
            # After the deletion, the log start offset may be the only record of a partition's end.
            await self._disk.save_start_offsets()
        released = unreadable.intersection(release)
        names = [name for name, part in parts.items() if part.key in released]
        for at in range(0, len(names), STATES_PUT_MAX):
            await self._remove_manifest_parts(
                {name: parts[name].key for name in names[at : at + STATES_PUT_MAX]}
            )
        oldest_ns = self._catalogue.time_range[0] or self._now_ns()
        if names := await asyncio.to_thread(
            expired_publisher_id_keys, self._log_store.state, oldest_ns
        ):
            await self._disk.put_states({}, names)
        return SlotReport(slots, segments=sorted(keys - released), readable=sorted(found.readable))

    async def _remove_manifest_parts(self, parts: Mapping[bytes, str]) -> None:
        """Delete manifest parts, given as state keys with their segments' keys."""
        tombstones: dict[int, list[tuple[bytes, None]]] = {}
        for name in parts:
            key = name.removeprefix(MANIFEST_STATE)
            tombstones.setdefault(scans.slot_of_part(name), []).append((key, None))
        await self.log.append(list(tombstones.items()))
        await self._disk.put_states({}, list(parts))
        await asyncio.to_thread(self._catalogue.remove, parts, parts.values())
