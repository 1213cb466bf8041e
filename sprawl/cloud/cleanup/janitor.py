"""Delete expired segments and find aborted uploads, on the coordinator.

Any slot may reference an object, so nothing is deleted unless the leaders of all slots respond.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from sprawl.cloud.commit import grace_periods
from sprawl.cloud.commit.recorder import Recorder, object_names_of
from sprawl.cloud.commit.slot_leaders import SlotsUnavailable
from sprawl.cloud.commit.slot_requests import Expire, ListSegments
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.planner import Listed
from sprawl.cloud.store.layout import build_name, manifest_key, object_name, topics_key
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.limits import JANITOR_DELETES_MAX
from sprawl.log.catalogue.manifest_records import original_key

_log: Final = logging.getLogger("sprawl.log")
_SEGMENTS_PER_REQUEST: Final = 2_000


class Janitor:
    """Cleans up the bucket. ``on_stray_revision`` reports leftovers of key compaction."""

    def __init__(
        self, log: LocalLog, recorder: Recorder, *, on_stray_revision: Callable[[], None]
    ) -> None:
        self._recorder: Final = recorder
        self._ownership: Final = recorder.ownership
        self._prefix: Final = recorder.prefix
        self._log_store: Final = log.store
        self._disk: Final = log.disk
        self._now_ns: Final = log.now_ns
        self._on_stray_revision: Final = on_stray_revision
        self._foreign_objects_count = 0
        self._is_cleanup_postponed = False

    async def clean_up(self) -> Listed:
        """Finish open commits, delete expired segments, and list the objects of aborted uploads."""
        epoch = self._recorder.epoch
        await self._recorder.catch_up()
        await self._ownership.check()
        try:
            listed = await self._clean_up(epoch)
        except SlotsUnavailable as error:
            if not self._is_cleanup_postponed:
                _log.warning("bucket cleanup is postponed: %s", error.detail)
            listed = Listed((), frozenset(), is_postponed=True)
        self._is_cleanup_postponed = listed.is_postponed
        return listed

    async def _clean_up(self, epoch: int | None) -> Listed:
        recorder, is_replica = self._recorder, self._disk.is_replica
        await recorder.require_all_leaders(epoch)
        # Open builds finish first, or a partly committed segment could appear fully expired.
        async with recorder.exclusive(epoch):
            await self._delete_expired(epoch)
        objects = await self._prefix.objects()
        async with recorder.exclusive(epoch):
            if is_replica:
                # This commit proves that no newer coordinator existed during the listing, so
                # unreferenced objects come from earlier coordinators or abandoned uploads.
                await recorder.set_open_build("", epoch)
            keys = (await recorder.leaders.require(ListSegments(), epoch)).segments
            # Uploads are announced first, so active permits name all of their listed objects.
            named = recorder.permits.names | await asyncio.to_thread(object_names_of, keys)
            recorder.require_leading(epoch)
            aborted = await self._sweep_unreferenced(objects, named)
        return Listed(aborted, frozenset(named), is_final=is_replica)

    async def _sweep_unreferenced(
        self, objects: Sequence[ObjectInfo], named: set[str]
    ) -> tuple[ObjectInfo, ...]:
        """Empty expired trash, and return the objects that this cluster left unreferenced.

        ``named`` has the object names still in use. Objects of unknown origin are only logged.
        """
        disposable, now_ns = self._ownership.disposable, self._now_ns()
        unreferenced = {object_name(info.key) for info in objects} - named - {""}
        unknown = unreferenced - disposable.keys()
        # Compaction cleans up the other revisions of a referenced segment itself.
        originals = set(map(original_key, named)) if unreferenced else set()
        revisions = {name for name in unreferenced if original_key(name) in originals}
        if revisions:
            self._on_stray_revision()
        foreign = unknown - revisions
        if len(foreign) > self._foreign_objects_count:
            _log.warning(
                "keeping objects under %s that this cluster has no record of (%d names, such as %s)",
                self._prefix,
                len(foreign),
                min(foreign),
            )
        self._foreign_objects_count = len(foreign)
        # An intent outlives its objects, because a deposed leader's upload can arrive late.
        gone = disposable.keys() - unreferenced - named
        expired = {name for name in gone if grace_periods.has_expired(disposable[name], now_ns)}
        trash = grace_periods.expired_trash(objects, now_ns)
        trash += grace_periods.expired_receipts(objects, now_ns)
        if self._ownership.is_owner and (expired or trash):
            await self._ownership.acquire(unmark=expired)
            await self._delete_objects([[key] for key in trash])
        aborted = unreferenced - unknown - revisions
        return tuple(info for info in objects if object_name(info.key) in aborted)

    async def _delete_expired(self, epoch: int | None) -> None:
        """Delete the segments that have had no readable record for the whole grace period."""
        released = await self._find_unreadable(epoch)
        due = await grace_periods.segments_due_for_deletion(
            self._log_store, self._disk, released, self._now_ns()
        )
        # A copy never takes the prefix over just to delete: the original may only be stopped.
        if self._ownership.is_owner:
            for at in range(0, len(due), _SEGMENTS_PER_REQUEST):
                await self._delete_released(due[at : at + _SEGMENTS_PER_REQUEST], epoch)

    async def _find_unreadable(self, epoch: int | None) -> list[str]:
        """Apply TTLs, and return the segments in which no slot has a readable record."""
        report = await self._recorder.leaders.require(Expire(keys=[]), epoch)
        # Leaders below feature level 11 report all of their segments instead of candidates.
        candidates = sorted({*report.candidates, *report.segments}.difference(report.readable))
        unreadable: list[str] = []
        for at in range(0, len(candidates), _SEGMENTS_PER_REQUEST):
            keys = candidates[at : at + _SEGMENTS_PER_REQUEST]
            report = await self._recorder.leaders.require(Expire(keys=keys), epoch)
            # Slots can reference different revisions of a segment while it is being replaced.
            originals = set(map(original_key, keys)).difference(map(original_key, report.readable))
            unreadable += (key for key in report.segments if original_key(key) in originals)
        return sorted(set(unreadable))

    async def _delete_released(self, due: list[str], epoch: int | None) -> None:
        """Remove segments from the log, then from the inventory, then from the bucket."""
        # With this evidence the next cleanup finishes the job after a crash.
        await self._ownership.acquire(mark=object_names_of(due))
        self._recorder.invalidate_segments()
        report = await self._recorder.leaders.require(Expire(due, due), epoch)
        await self._recorder.update_inventory(epoch)
        segments = sorted(set(due).difference(report.segments))
        objects: list[list[str]] = []
        for key in segments:
            keys = [manifest_key(key), key]
            is_first = original_key(key).endswith("-0000.parquet")
            if is_first and build_name(key) in self._ownership.disposable:
                keys.append(topics_key(key))
            objects.append(keys)
        await self._delete_objects(objects)
        await self._ownership.acquire(unmark={object_name(key) for keys in objects for key in keys})
        _log.info("deleted %d released segments after their grace period", len(segments))

    async def _delete_objects(self, sequences: Sequence[Sequence[str]]) -> None:
        """Delete the keys of each sequence in order, and several sequences at once.

        After a failure it starts no further sequence, and raises once the others have finished.
        """
        pending = deque(sequences)

        async def delete_pending() -> None:
            try:
                while pending:
                    for key in pending.popleft():
                        await self._prefix.delete(key)
            finally:
                pending.clear()

        tasks = (delete_pending() for _ in range(min(len(pending), JANITOR_DELETES_MAX)))
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if result is not None:
                raise result
