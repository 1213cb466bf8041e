"""Report local windows to the planner, and drop them from disk once they are uploaded."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.deferred_slots import DeferredSlots
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.pipeline import LocalWindow
from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.plan.uploaded_windows import UploadedWindows
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.cloud.upload.started_builds import StartedBuilds
from sprawl.errors import LogDamaged
from sprawl.limits import COVERED_KEPT_S
from sprawl.log.index.windows import Window
from sprawl.system.clock import SECOND_NS

# The retention classes with an age limit or TTL under 8 days.
_SHORT_RETENTION_CLASSES: Final = frozenset({2, 3})


class WindowTracker:
    """Tracks which sealed log windows can be uploaded, have been, and may leave the disk.

    ``trusts_indexes`` skips the index check for existing windows, which startup has just verified.
    """

    def __init__(
        self,
        log: LocalLog,
        *,
        planner: UploadPlanner,
        deferred: DeferredSlots,
        started: StartedBuilds,
        window_queries: WindowQueries,
        leads_any_slot: Callable[[], bool],
        trusts_indexes: bool,
    ) -> None:
        self._planner: Final = planner
        self._deferred: Final = deferred
        self._started: Final = started
        self._window_queries: Final = window_queries
        self._engine: Final = log.engine
        self._disk: Final = log.disk
        self._windows: Final = log.windows
        self._catalogue: Final = log.catalogue
        self._now_ns: Final = log.now_ns
        self._leads_any_slot: Final = leads_any_slot
        self._uploaded_windows: Final = UploadedWindows(
            log.store, log.windows, log.catalogue, log.engine, log.now_ns
        )
        # (end LSN, time first seen) of uploaded ranges that are retained for lagging replicas.
        self._retained_for_replicas: Final[deque[tuple[int, int]]] = deque()
        self._droppable_below_lsn = 0
        self._reported_to_planner_lsn = 0
        self._indexes_verified_lsn = (
            log.windows.all[-1].end_lsn if log.windows.all and trusts_indexes else 0
        )
        # The disk needs the space below this LSN.
        self._space_needed_below_lsn = 0
        self.dropped_count = 0
        self.covered_lsn = 0
        """On a replica, the end of the windows with nothing to upload, even if still in memory."""

    async def report_sealed(self) -> None:
        """Tell the upload planner which log windows were evicted from memory or deleted.

        A window with a recent open transaction is withheld, which usually saves a second build.
        """
        windows, tail_lsn, now_ns = (
            self._windows.all,
            self._engine.storage.tail_lsn(),
            self._now_ns(),
        )
        await self._deferred.refresh(windows)
        self._planner.receive(
            plan.WindowsDeleted(windows[0].first_lsn if windows else self._reported_to_planner_lsn),
            now_ns,
        )
        for window in windows:
            if window.first_lsn < self._reported_to_planner_lsn:
                continue
            if window.end_lsn > tail_lsn:
                return
            is_verified = window.end_lsn <= self._indexes_verified_lsn
            if not (is_verified or await self._disk.verify_index(window)):
                return  # The next call reports it, with its index rebuilt.
            # Window boundaries differ between replicas, so replicas rely on ``report_covered``.
            is_covered = (
                not self._disk.is_replica
                and self._deferred.first_incomplete_lsn(window.end_lsn) is None
                and await asyncio.to_thread(self._catalogue.is_uploaded, window)
            )
            if self._deferred.has_recent_transaction(window):
                return
            event = await self._sealed_event(window, is_covered=is_covered)
            self._reported_to_planner_lsn = window.end_lsn
            self._planner.receive(event, now_ns)

    async def _sealed_event(self, window: Window, *, is_covered: bool) -> plan.Sealed:
        local = local_window(window)
        if (record := self._started.find(window)) is not None:
            build = replace(
                local,
                first_lsn=record.first_lsn,
                end_lsn=record.end_lsn,
                newest_ns=record.newest_ns,
                is_combined=record.is_combined,
                compresses_lightly=record.compresses_lightly,
            )
            # An interrupted commit can cover all slots of one window, but not those of the others.
            return plan.Sealed(
                local, record.is_committed if build.is_combined else is_covered, build
            )
        is_fixed = (
            self._started.may_be_interrupted(window)
            or self._deferred.has_deferred_slots(window.first_lsn)
            # An age limit removes only whole ranges from the bucket, and no merge compresses them.
            or await asyncio.to_thread(self._has_short_retention, window)
        )
        return plan.Sealed(local, is_covered, local if is_fixed else None)

    def _has_short_retention(self, window: Window) -> bool:
        try:
            ids = {topic_id for topic_id, _ in self._window_queries.topics(window.first_lsn)}
        except LogDamaged:
            return True  # The build repairs the index.
        retentions = filter(None, map(self._engine.topics.segment_retention, ids))
        return any(number in _SHORT_RETENTION_CLASSES for number, _ in retentions)

    async def report_covered(self) -> None:
        """On a replica, tell the upload planner which log windows are uploaded and droppable."""
        if self._disk.is_replica:
            self.covered_lsn = await asyncio.to_thread(
                self._uploaded_windows.end, self._engine.head_lsn()
            )
            end_lsn = min(self.covered_lsn, self._reported_to_planner_lsn)
            self._allow_drops_below(end_lsn)
            self._planner.receive(plan.DropsAllowed(self._droppable_below_lsn), self._now_ns())
            self._planner.receive(plan.Covered(end_lsn), self._now_ns())

    def reclaim(self, end_lsn: int) -> None:
        """Stop retaining windows below ``end_lsn`` for lagging replicas: the disk needs space."""
        self._space_needed_below_lsn = end_lsn
        self._droppable_below_lsn = max(self._droppable_below_lsn, end_lsn)

    def window_to_drop_for_space(self) -> LocalWindow | None:
        """Return the uploaded window to drop now to free disk space."""
        window = self._planner.droppable
        if (
            not self._disk.is_replica
            or window is None
            or window.end_lsn > self._space_needed_below_lsn
        ):
            return None
        return window

    async def drop(self, window: LocalWindow) -> None:
        """Delete an uploaded window from disk, if it is still the oldest one."""
        for oldest in self._windows.all[:1]:
            if oldest.first_lsn == window.first_lsn:
                unreadable = self._uploaded_windows.lost if self._disk.is_replica else None
                await self._disk.release_to_cloud(oldest, unreadable)
                self.dropped_count += 1

    def _allow_drops_below(self, covered_lsn: int) -> None:
        """Allow dropping the uploaded log windows below ``covered_lsn`` after a delay.

        The delay, ``COVERED_KEPT_S``, lets a replica that was briefly offline catch up from this
        disk. A leader skips it for windows that all of its followers have.
        """
        now_ns = self._now_ns()
        if not self._retained_for_replicas or self._retained_for_replicas[-1][0] < covered_lsn:
            self._retained_for_replicas.append((covered_lsn, now_ns))
        while (
            self._retained_for_replicas
            and now_ns - self._retained_for_replicas[0][1] >= COVERED_KEPT_S * SECOND_NS
        ):
            self._droppable_below_lsn = max(
                self._droppable_below_lsn, self._retained_for_replicas.popleft()[0]
            )
        if self._leads_any_slot():
            self._droppable_below_lsn = max(
                self._droppable_below_lsn, self._engine.storage.shared_lsn()
            )


def local_window(window: Window) -> LocalWindow:
    """Convert a sealed log window to the upload planner's representation."""
    return LocalWindow(
        window.first_lsn, window.end_lsn, window.oldest_ns, window.newest_ns, window.cleaned_bytes
    )
