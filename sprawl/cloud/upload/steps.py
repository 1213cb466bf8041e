"""Perform the steps of uploads, and keep the builds and the permit that they share."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from sprawl.cloud.commit.slot_scans import load_bucket_records
from sprawl.cloud.connection.session import BucketSession
from sprawl.cloud.plan import pipeline
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.deferred_slots import DeferredSlots
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.pipeline import BuiltObject, LocalWindow
from sprawl.cloud.store.layout import DATA_PREFIX, object_day, object_name
from sprawl.cloud.upload.builder import BuildLost, SegmentBuilder, WindowBuild
from sprawl.cloud.upload.coordinator_client import (
    Assignment,
    CoordinatorClient,
    HeldPermit,
    PermitRevoked,
    leader_changed,
)
from sprawl.cloud.upload.earlier_attempt import delete_surplus_parts, discard_surplus_objects
from sprawl.cloud.upload.started_builds import StartedBuilds
from sprawl.errors import SprawlError, Unavailable

_log: Final = logging.getLogger("sprawl.log")


class UploadSteps:
    """Performs the steps that ``UploadPipeline`` orders, several at once."""

    def __init__(
        self,
        log: LocalLog,
        *,
        session: BucketSession,
        builder: SegmentBuilder,
        deferred: DeferredSlots,
        started: StartedBuilds,
        coordinator: CoordinatorClient,
    ) -> None:
        self._local_log: Final = log
        self._disk: Final = log.disk
        self._log_store: Final = log.store
        self._session: Final = session
        self._recorder: Final = session.recorder
        self._builder: Final = builder
        self._deferred: Final = deferred
        self._started: Final = started
        self._coordinator: Final = coordinator
        self._builds: dict[LocalWindow, WindowBuild] = {}
        # The windows of ``_builds`` whose manifest records a standalone node has committed.
        self._committed: Final[set[LocalWindow]] = set()
        # The windows whose builds have waited for the retry of a failed step.
        self._delayed: set[LocalWindow] = set()
        # Shared by concurrent builds, so that a late request does not discard a later build.
        self._needed_windows: Final[list[LocalWindow]] = []
        # Makes concurrent builds select their slots in log order.
        self._selection_lock: Final = asyncio.Lock()
        self._permit: HeldPermit | None = None
        # Each window's part of the permit, or None if this node has nothing to upload there.
        self._window_permits: dict[LocalWindow, HeldPermit | None] = {}
        self._announced_keys: dict[str, None] = {}
        # Uploaded objects whose commit has not been requested yet.
        self._uncommitted_keys: Final[set[str]] = set()
        # Whether a put has succeeded since the last failure or pause.
        self._is_bucket_responding = False
        self.uploaded_bytes = 0

    async def perform(self, step: pipeline.UploadStep) -> plan.Result:
        """Perform one step and return its result. Raises SprawlError if it fails."""
        try:
            return await self._perform(step)
        except SprawlError:
            self._is_bucket_responding, self._delayed = False, set(self._builds)
            raise

    async def _perform(self, step: pipeline.UploadStep) -> plan.Result:
        match step:
            case pipeline.RequestPermit(windows):
                await self._request_permit(windows)
            case pipeline.Build(window, keep):
                return plan.Built((await self._build(window, keep)).objects)
            case pipeline.Announce(windows):
                await self._record_object_names(windows)
            case pipeline.Put(window, built):
                await self._put(window, built)
            case pipeline.Check(window, built):
                if not await self._builder.verify(window, built):
                    return plan.Mismatch()
            case pipeline.Record(windows):
                if self._coordinator.assignment is None:
                    await self._commit_locally(windows)
                else:
                    await self._commit_with_permit(windows)
                if self._disk.is_replica:
                    return plan.OwnSlotsCommitted()
                if (lsn := self._deferred.first_incomplete_lsn(windows[-1].end_lsn)) is not None:
                    return plan.PartlyCommitted(lsn)
        return plan.Done()

    def forget_builds(self) -> None:
        """Forget the uploads in progress, so that their next steps restart them."""
        self._builds, self._window_permits = {}, {}
        self._uncommitted_keys.clear()

    async def discard_abandoned(self) -> None:
        """On a replica, trash the objects of abandoned uploads. Call it between uploads.

        The coordinator would find late objects only minutes later, and no other node uses these
        names. A standalone node reuses the names when it retries.
        """
        self._builds, self._is_bucket_responding = {}, False
        if not self._disk.is_replica:
            self._uncommitted_keys.clear()
        elif self._uncommitted_keys and not await self._session.check_writable():
            try:
                await self._recorder.discard(sorted(self._uncommitted_keys), ())
            except SprawlError as error:
                _log.debug("leaving orphaned objects to the coordinator: %s", error.detail)
            self._uncommitted_keys.clear()

    async def _request_permit(self, windows: Sequence[LocalWindow]) -> None:
        """Get one permit for this node's slots in ``windows``, and divide it among them."""
        assignment = self._coordinator.assignment
        assert assignment is not None, "a standalone node needs no permit"
        self._permit, self._announced_keys = None, {}
        permits = self._window_permits = dict.fromkeys(windows)
        pending = []
        for window in windows:
            found = await self._builder.pending_slots(window, assignment.slots)
            selected = self._deferred.select_for_permit(window, found)
            pending.append({slot: last for slot, last in found.items() if slot in selected})
        lasts: dict[int, int] = {}
        for of_window in pending:
            lasts |= {slot: max(last, lasts.get(slot, -1)) for slot, last in of_window.items()}
        if not lasts:
            return
        epochs = {slot: assignment.slots[slot] for slot in lasts}
        number, watermarks = await self._coordinator.request_permit(epochs, lasts)
        covered = dict(watermarks)
        for window, of_window in zip(windows, pending, strict=True):
            # Others are already committed, but this node has not applied the manifest records yet.
            if new := {s: last for s, last in of_window.items() if covered.get(s, -1) < last}:
                part = Assignment({slot: epochs[slot] for slot in new}, assignment.coordinator)
                before = [(slot, covered[slot]) for slot in new if slot in covered]
                permits[window] = HeldPermit(number, part, before)
                covered |= new
        if any(permits.values()):
            await self._coordinator.sync_prefix()
            self._permit = HeldPermit(number, Assignment(epochs, assignment.coordinator), [])

    async def _build(self, window: LocalWindow, keep: Sequence[LocalWindow]) -> WindowBuild:
        self._needed_windows[:] = *keep, window
        # If `forget_builds` replaces this dictionary meanwhile, the result is forgotten too.
        builds = self._builds
        for unused in builds.keys() - keep:
            del builds[unused]
        self._committed.intersection_update(builds)
        if self._coordinator.assignment is None:
            async with self._selection_lock:
                if window.is_combined and self._deferred.has_deferred_slots(window.first_lsn):
                    raise BuildLost("an earlier window has deferred slots", retry_after_s=1)
                slots = await self._deferred.select_standalone(window)
            await self._started.mark_started(window)
            build = await self._builder.build(window, None, self._needed_windows, slots)
        elif window not in self._window_permits:
            raise _prefix_changed()
        elif (permit := self._window_permits[window]) is None:
            build = WindowBuild(None, window, [], ())
        else:
            self._coordinator.require_valid(self._permit)
            build = await self._builder.build(window, permit, self._needed_windows)
        builds[window] = build
        self._delayed.discard(window)
        return build

    def _builds_of(self, windows: Sequence[LocalWindow]) -> list[WindowBuild]:
        if not all(window in self._builds for window in windows):
            raise _prefix_changed()
        return [self._builds[window] for window in windows]

    async def _record_object_names(self, windows: Sequence[LocalWindow]) -> None:
        """Record the names of the objects before they are written, so that cleanup knows them."""
        if not (keys := _keys_of(self._builds_of(windows))):
            return
        # This detects an outage sooner than the requests below, which also check the connection.
        if not self._is_bucket_responding and (reason := await self._session.check_writable()):
            raise Unavailable(reason, retry_after_s=1)
        if self._coordinator.assignment is None:
            await self._recorder.begin_upload(keys)
            await self._remove_earlier_attempts(self._builds_of(windows))
            return
        assert self._permit is not None, "a replica builds objects only under a permit"
        self._coordinator.require_valid(self._permit)
        # An announcement replaces the previous one, and lists the builds in log order.
        announced = self._announced_keys | dict.fromkeys(keys)
        if announced != self._announced_keys:
            if not await self._coordinator.announce(self._permit.number, [*announced]):
                raise leader_changed()
            self._announced_keys = announced

    async def _remove_earlier_attempts(self, builds: Sequence[WindowBuild]) -> None:
        recorder, keys = self._recorder, _keys_of(builds)
        names = set(map(object_name, keys))
        others = recorder.ownership.disposable.keys() - names
        has_surplus = any(name.partition("-")[0] in names for name in others)
        for build in builds:
            if await delete_surplus_parts(self._local_log, build.records):
                recorder.inventory.invalidate(set(map(object_day, keys)))
                has_surplus = True
        if has_surplus:
            await discard_surplus_objects(recorder, keys)

    async def _put(self, window: LocalWindow, built: BuiltObject) -> None:
        (build,) = self._builds_of([window])
        is_delayed = window in self._delayed and built.key.startswith(DATA_PREFIX)
        if is_delayed and await asyncio.to_thread(self._builder.has_removed_rows, build):
            raise BuildLost("messages were removed while the upload was delayed", retry_after_s=1)
        self._coordinator.require_valid(self._permit)
        self._uncommitted_keys.add(built.key)
        await self._builder.put(window, built)
        self.uploaded_bytes += built.size_bytes
        self._is_bucket_responding = True

    async def _commit_with_permit(self, windows: Sequence[LocalWindow]) -> None:
        keys = _keys_of(self._builds_of(windows))
        if (permit := self._permit) is None:
            return
        assert keys == [*self._announced_keys], "a permit commits exactly its verified objects"
        self._coordinator.require_valid(permit)
        # Without objects, the commit only advances watermarks, and nothing has been announced.
        if not keys and not await self._coordinator.announce(permit.number, []):
            raise leader_changed()
        # Once the request is sent, only the coordinator knows whether the objects may be deleted.
        self._uncommitted_keys.difference_update(keys)
        if not await self._coordinator.commit(permit.number):
            raise leader_changed()

    async def _commit_locally(self, windows: Sequence[LocalWindow]) -> None:
        """Commit the manifest records of uploads that began on a standalone node."""
        recorder = self._recorder
        async with recorder.commit_lock:
            builds = self._builds_of(windows)
            if keys := _keys_of(builds):
                # The objects must have been verified in a prefix that this log still owns.
                await recorder.ownership.acquire()
                records = await asyncio.to_thread(load_bucket_records, self._log_store)
                await recorder.subscriptions_object.upload(records, recorder.epoch)
            for build in builds:
                # A retry must not move the watermarks back.
                if build.window in self._committed:
                    continue
                self._uncommitted_keys.difference_update(_keys_of([build]))
                if not self._disk.is_replica:
                    end_lsn = build.window.end_lsn
                    await recorder.commit_standalone(build.records, end_lsn, build.epoch)
                elif build.name:
                    await recorder.commit_builds({build.name: dict(build.records)}, build.epoch)
                await self._deferred.mark_committed(build.window)
                await self._started.mark_committed(build.window)
                self._committed.add(build.window)
            if segments := [key for key in keys if key.startswith(DATA_PREFIX)]:
                await recorder.register_committed_segments(segments)


def _keys_of(builds: Sequence[WindowBuild]) -> list[str]:
    return [built.key for build in builds for built in build.objects]


def _prefix_changed() -> PermitRevoked:
    return PermitRevoked("the prefix changed during the upload", retry_after_s=1)
