"""The upload loop: perform the planner's effects one at a time and report each result."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from sprawl.cloud.cleanup.janitor import Janitor
from sprawl.cloud.commit.slot_leaders import SlotsUnavailable
from sprawl.cloud.connection.session import BucketSession
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.interfaces import Disk
from sprawl.cloud.plan.planner import BuiltObject, LocalWindow
from sprawl.cloud.plan.scheduler import POLL_INTERVAL_S, Scheduler
from sprawl.cloud.store.layout import DATA_PREFIX, SUBSCRIPTIONS_KEY
from sprawl.cloud.store.objects import Upload
from sprawl.cloud.upload.builder import BuildMismatch, SegmentBuilder, WindowBuild
from sprawl.cloud.upload.coordinator_client import (
    Assignment,
    CoordinatorClient,
    CoordinatorUnavailable,
    HeldPermit,
    PermitRevoked,
    leader_changed,
)
from sprawl.cloud.upload.early_uploader import EarlyUploader
from sprawl.cloud.upload.window_tracker import WindowTracker
from sprawl.errors import SprawlError

_log: Final = logging.getLogger("sprawl.log")
_STEP_NAMES: Final = {
    plan.Build: "building segments",
    plan.Put: "uploading",
    plan.Check: "reading back",
    plan.Record: "recording manifests",
    plan.Drop: "dropping a window",
    plan.List: "listing the bucket",
    plan.ListUploads: "listing unfinished uploads",
    plan.Delete: "cleaning up the bucket",
}


class Uploader:
    """Drives the ``UploadPlanner`` state machine and owns the upload in progress."""

    def __init__(
        self,
        *,
        scheduler: Scheduler,
        session: BucketSession,
        tracker: WindowTracker,
        builder: SegmentBuilder,
        coordinator: CoordinatorClient,
        early_uploader: EarlyUploader,
        janitor: Janitor,
        disk: Disk,
    ) -> None:
        self._scheduler: Final = scheduler
        self._planner: Final = scheduler.planner
        self._session: Final = session
        self._binding: Final = session.binding
        self._window_tracker: Final = tracker
        self._builder: Final = builder
        self._coordinator: Final = coordinator
        self._early_uploader: Final = early_uploader
        self._recorder: Final = session.recorder
        self._janitor: Final = janitor
        self._health: Final = session.health
        self._disk: Final = disk
        self._build: WindowBuild | None = None
        # Uploaded objects whose commit has not been requested yet.
        self._uncommitted_keys: Final[set[str]] = set()
        self.uploaded_bytes = 0

    def abandon_upload(self) -> None:
        """Forget the upload in progress, so that its next step restarts it."""
        self._build = None
        self._uncommitted_keys.clear()

    async def run(self) -> None:
        """Upload and drop windows until cancelled, reconnecting to the bucket as needed."""
        session = self._session
        while True:
            # Also during an outage, because the index check from startup soon becomes stale.
            await self._window_tracker.report_sealed()
            await self._window_tracker.report_covered()
            is_ready = session.is_connected and not session.is_takeover_pending
            is_waiting = not is_ready and (await session.reconnect() or session.is_takeover_pending)
            if is_waiting or self._recorder.ownership.fence_reason:
                await self._drop_if_urgent()
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            await self._discard_uncommitted()
            self._refresh_assignment()
            if self._binding.claim:
                await self._health.attempt(self._early_uploader.mark_deleted_as_uploaded())
            effect = self._planner.take()
            if effect is None:
                await self._drop_if_urgent()
                await self._scheduler.wait()
                continue
            try:
                event = await self._perform(effect)
            except SprawlError as error:
                event = plan.Failed(
                    f"{_STEP_NAMES[type(effect)]}: {error.detail}",
                    needs_rebuild=isinstance(error, BuildMismatch | PermitRevoked),
                    is_transient=isinstance(error, CoordinatorUnavailable | SlotsUnavailable),
                )
            self._scheduler.report(event)
            session.refresh_health()

    def _refresh_assignment(self) -> None:
        """On a replica, report leader changes to the upload planner. Call only between steps."""
        was_standalone = self._coordinator.assignment is None
        # An upload that started before the log was replicated finishes without a permit.
        if not self._disk.is_replica or (was_standalone and self._planner.is_uploading):
            return
        has_changed = self._coordinator.refresh_assignment()
        if was_standalone and self._recorder.epoch == 0:
            # Force a cleanup: retries now use new names and no longer overwrite crash leftovers.
            self._scheduler.report(plan.Elected())
        if has_changed:
            self._scheduler.report(plan.Assigned())

    async def _discard_uncommitted(self) -> None:
        """On a replica, trash the objects of an upload that was abandoned before its commit.

        The coordinator would find late objects only minutes later, and no other node uses these
        names. A standalone node reuses the names when it retries.
        """
        if (
            self._uncommitted_keys
            and self._disk.is_replica
            and not self._planner.is_uploading
            and not await self._session.check_writable()
        ):
            try:
                await self._recorder.discard(sorted(self._uncommitted_keys), ())
            except SprawlError as error:
                _log.debug("leaving orphaned objects to the coordinator: %s", error.detail)
            self._uncommitted_keys.clear()

    async def _perform(self, effect: plan.Effect) -> plan.Event:
        if isinstance(effect, plan.Put | plan.List | plan.ListUploads | plan.Delete) and (
            reason := await self._session.check_writable()
        ):
            return plan.Failed(f"{_STEP_NAMES[type(effect)]}: {reason}")
        match effect:
            case plan.Build(window):
                if (assignment := self._coordinator.assignment) is None:
                    self._build = await self._builder.build(window)
                else:
                    self._build = await self._build_with_permit(window, assignment)
                return plan.Built(self._build.objects)
            case plan.Put(window, built):
                await self._prepare_put(built)
                await self._put(window, built)
                self.uploaded_bytes += built.size_bytes
            case plan.Check(window, built):
                if not await self._builder.verify(built):
                    return plan.Mismatch()
            case plan.Record(window):
                build = self._current_build()
                assert build.window == window, "only the latest build can be committed"
                if self._coordinator.assignment is not None:
                    await self._commit_with_permit(build.permit)
                    return plan.OwnSlotsCommitted()
                await self._commit_locally(build)
                if self._disk.is_replica:
                    return plan.OwnSlotsCommitted()
            case plan.Drop(window):
                await self._drop(window)
            case plan.List():
                if not self._session.has_claimed:
                    # An empty log that may still join a cluster has not claimed a prefix.
                    return plan.Listed((), frozenset())
                return await self._janitor.clean_up()
            case plan.ListUploads():
                prefix = self._recorder.prefix
                return plan.UploadsListed(tuple(await prefix.remote.uploads(prefix.path)))
            case plan.Delete(keys, uploads):
                await self._discard_aborted_uploads(keys, uploads)
        return plan.Done()

    def _current_build(self) -> WindowBuild:
        if self._build is None:
            raise PermitRevoked("the prefix changed during the upload", retry_after_s=1)
        return self._build

    async def _build_with_permit(self, window: LocalWindow, assignment: Assignment) -> WindowBuild:
        """Prepare the upload of this node's slots in a sealed log window.

        Gets an upload permit, creates the objects and announces them to the coordinator. The result
        has no objects if nothing needs uploading. Raises PermitRevoked after a leader change.
        """
        empty = WindowBuild(None, window, [], ())
        lasts = await self._builder.pending_slots(window, assignment.slots)
        if not lasts:
            return empty
        epochs = {slot: assignment.slots[slot] for slot in lasts}
        number, covers = await self._coordinator.request_permit(epochs, lasts)
        if all(covers.get(slot, -1) >= last for slot, last in lasts.items()):
            # Already committed, but this node has not applied the manifest records yet.
            return empty
        await self._coordinator.sync_prefix()
        permit = HeldPermit(
            number, Assignment(epochs, assignment.coordinator), sorted(covers.items())
        )
        build = await self._builder.build(window, permit)
        objects = tuple(one for one in build.objects if one.key != SUBSCRIPTIONS_KEY)
        if not await self._coordinator.announce(number, [one.key for one in objects]):
            raise leader_changed()
        return replace(empty, objects=objects, permit=permit)

    async def _prepare_put(self, built: BuiltObject) -> None:
        """Confirm that this node may still upload, and remember the key for cleanup."""
        build = self._current_build()
        self._coordinator.require_valid(build.permit)
        if build.permit is None:
            await self._recorder.begin_upload(one.key for one in build.objects)
        if built.key != SUBSCRIPTIONS_KEY:
            self._uncommitted_keys.add(built.key)

    async def _put(self, window: LocalWindow, built: BuiltObject) -> None:
        await self._builder.put(
            built, lambda: self._builder.build(window, self._current_build().permit)
        )

    async def _commit_with_permit(self, permit: HeldPermit | None) -> None:
        if permit is None:
            return
        self._coordinator.require_valid(permit)
        # Once the request is sent, only the coordinator knows whether the objects may be deleted.
        self._uncommitted_keys.clear()
        if not await self._coordinator.commit(permit.number):
            raise leader_changed()

    async def _commit_locally(self, build: WindowBuild) -> None:
        """Commit the manifest records of an upload that began on a standalone node."""
        self._uncommitted_keys.clear()
        recorder = self._recorder
        async with recorder.commit_lock:
            if not self._disk.is_replica:
                await recorder.commit_standalone(build.records, build.window.end_lsn, build.epoch)
            elif build.name:
                await recorder.commit_build(build.name, build.records, build.epoch)
            if keys := [one.key for one in build.objects if one.key.startswith(DATA_PREFIX)]:
                await recorder.register_committed_segments(keys)

    async def _drop(self, window: LocalWindow) -> None:
        await self._window_tracker.drop(window)
        if not self._planner.is_uploading:
            self._build = None

    async def _drop_if_urgent(self) -> None:
        """Free disk space even while this node's own uploads are failing or waiting."""
        if (window := self._window_tracker.window_to_drop_for_space()) is not None:
            await self._health.attempt(self._drop(window))

    async def _discard_aborted_uploads(
        self, keys: Sequence[str], uploads: Sequence[Upload]
    ) -> None:
        if keys:
            await self._recorder.ownership.acquire()
        await self._recorder.discard(keys, uploads)
        _log.info(
            "moved %d objects of aborted uploads to the trash and aborted %d multipart uploads",
            len(keys),
            len(uploads),
        )
