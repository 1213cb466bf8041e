"""The state machine that plans uploads, window drops and bucket cleanup. No I/O, no clock.

The driver passes in events, performs the effects concurrently, and reports each result.
``pipeline.py`` orders the steps of the uploads.

- A window is dropped only once it is covered: its objects were verified and its manifest records
  are durable.
- No state needs to survive a crash. An interrupted window is uploaded again.
- In a cluster, each node uploads the slots it leads, oldest window first, and all nodes drop
  covered windows.
- Only the coordinator cleans up the bucket, starting with its predecessors' leftovers.
"""

import math
import sys
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec import Struct

from sprawl.cloud.plan.build_selector import BuildSelector
from sprawl.cloud.plan.pipeline import (
    Announce,
    Build,
    BuiltObject,
    Check,
    LocalWindow,
    RequestPermit,
    UploadPipeline,
    UploadStep,
)
from sprawl.cloud.store.layout import object_day, object_name
from sprawl.cloud.store.objects import ObjectInfo, Upload
from sprawl.limits import (
    CLOUD_MISMATCHES_MAX,
    CLOUD_PACED_CPU_PERCENT_MIN,
    CLOUD_PACED_DOUBLING_S,
    CLOUD_PACED_S_MAX,
    CLOUD_RETRY_S_MAX,
    CLOUD_RETRY_S_MIN,
    CLOUD_TRANSIENT_RETRY_S,
    CLOUD_TRANSIENT_S,
    JANITOR_INTERVAL_S,
    JANITOR_LATE_S,
    JANITOR_OBJECT_AGE_S,
    UPLOAD_AGE_S,
    UPLOADS_INTERVAL_S,
)
from sprawl.system.clock import SECOND_NS

_CLEANUP_RETRY_S = 15


# --- Effects, besides the steps of an upload ---


class Drop(Struct, frozen=True):
    """Delete an uploaded log window from the local disk."""

    window: LocalWindow


class List(Struct, frozen=True):
    """List the objects under the cluster's prefix for cleanup."""


class ListUploads(Struct, frozen=True):
    """List the unfinished uploads under the cluster's prefix."""


class Delete(Struct, frozen=True):
    """Move objects to the trash; abort multipart uploads."""

    keys: tuple[str, ...]
    uploads: tuple[Upload, ...]


_CleanupStep = List | ListUploads | Delete
Effect = UploadStep | Drop | _CleanupStep

# --- Events ---


class Sealed(Struct, frozen=True):
    """A log window is sealed and durable. Also sent at startup for each one, oldest first.

    ``is_covered`` means that the log already has the window's manifest records. With
    ``fixed_build``, the window may only be uploaded as that build.
    """

    window: LocalWindow
    is_covered: bool = False
    fixed_build: LocalWindow | None = None


class Requested(Struct, frozen=True):
    """The sealed log windows below ``end_lsn`` should be uploaded now, regardless of age."""

    end_lsn: int


class Expedited(Struct, frozen=True):
    """The uploads that are due should run at full speed."""


class Covered(Struct, frozen=True):
    """The sealed log windows below ``end_lsn`` are in the bucket, for all of their slots."""

    end_lsn: int


class DropsAllowed(Struct, frozen=True):
    """Uploaded log windows below ``end_lsn`` need not be kept for lagging replicas any longer.

    Later windows must stay on disk. Before the first such event there is no limit.
    """

    end_lsn: int


class Elected(Struct, frozen=True):
    """This node became the coordinator, or started a new epoch as the coordinator."""


class Deposed(Struct, frozen=True):
    """This node is no longer the coordinator, and abandons its planned steps."""


class Assigned(Struct, frozen=True):
    """This node gained slots or the coordinator changed, so all windows must be reconsidered."""


class Resumed(Struct, frozen=True):
    """Deferred slots can be uploaded, so all windows must be reconsidered. No upload is running."""


class OrphansRemoved(Struct, frozen=True):
    """The coordinator removed the objects of an aborted upload. More of them may still arrive."""


class WindowsDeleted(Struct, frozen=True):
    """The windows below ``end_lsn`` were deleted locally, for example by retention."""

    end_lsn: int


class Built(Struct, frozen=True):
    """The result of ``Build``: the objects to upload, each segment before its manifest."""

    objects: tuple[BuiltObject, ...]


@dataclass(frozen=True, slots=True)
class Listed:
    """The result of ``List``: the deletion candidates, and the names that are still referenced.

    ``is_final`` means that no unreferenced candidate will ever be committed or uploaded again.
    ``is_postponed`` means that a slot was unavailable. Uploads continue, and cleanup is retried.
    """

    objects: tuple[ObjectInfo, ...]
    named: frozenset[str]
    is_final: bool = False
    is_postponed: bool = False


class UploadsListed(Struct, frozen=True):
    """The result of ``ListUploads``."""

    uploads: tuple[Upload, ...]


class Done(Struct, frozen=True):
    """An effect succeeded."""


class OwnSlotsCommitted(Struct, frozen=True):
    """The slots that this node leads in the windows of a ``Record`` are uploaded and committed.

    ``Covered`` follows once the other leaders have uploaded theirs.
    """


class PartlyCommitted(Struct, frozen=True):
    """A standalone node committed a ``Record``, but has deferred slots from ``incomplete_lsn`` on."""

    incomplete_lsn: int


class Mismatch(Struct, frozen=True):
    """``Check`` found the object missing or different from what was uploaded."""


class Failed(Struct, frozen=True):
    """An effect failed. It may or may not have been applied."""

    reason: str
    needs_rebuild: bool = False
    """The build is no longer valid, so the window must be rebuilt."""
    is_transient: bool = False
    """Likely caused by a leader change: retry soon, and report an error only if it persists."""


class Tick(Struct, frozen=True):
    """Time has passed. Send it no later than ``UploadPlanner.wakes_ns``."""


Result = (
    Built | Listed | UploadsListed | Done | OwnSlotsCommitted | PartlyCommitted | Mismatch | Failed
)
_RoleChange = Elected | Deposed | Assigned | OrphansRemoved
Event = (
    Sealed
    | Requested
    | Expedited
    | Covered
    | DropsAllowed
    | WindowsDeleted
    | Resumed
    | Tick
    | _RoleChange
)


class UploadPlanner:
    """Plans one node's uploads.

    Pass events to ``receive``, perform the effects from ``take`` concurrently, and pass their
    results to ``complete``. With ``leads=False``, it uploads nothing until it receives ``Elected``
    or ``Assigned``. After ``Expedited``, it builds up to ``builds_max`` windows at once.
    """

    def __init__(
        self, *, age_s: int, local_bytes_max: int, leads: bool = True, builds_max: int = 2
    ) -> None:
        self._expedited_builds_max: Final = builds_max
        self._is_coordinator = leads
        self._has_removed_orphans = True
        """Whether the objects orphaned by earlier coordinators have been removed."""
        self._age_ns = age_s * SECOND_NS
        self._local_bytes_max = local_bytes_max
        self._now_ns = 0
        self._windows: list[LocalWindow] = []
        self._has_slot_assignment = False
        self._covered_lsn = 0
        self._uploaded_lsn = 0
        """This node's slots are uploaded or deferred below this LSN."""
        self._permit_has_all_slots = True
        """Whether the current permit includes all slots assigned to this node."""
        self._droppable_below_lsn = sys.maxsize
        self._requested_lsn = 0
        self._backlog_since_ns: int | None = None
        """When uploads became due, or None if all due windows are uploaded."""
        self._is_expedited = False
        self._pipeline: Final = UploadPipeline()
        self._selector: Final = BuildSelector(self._age_ns)
        self._is_dropping = False
        self._has_drop_failed = False
        self._cleanup_step: _CleanupStep | None = None
        """The step of the cleanup that is in progress or next."""
        self._is_cleaning_up = False
        """Whether a cleanup step is in progress. It may have been abandoned."""
        self._cleanup_oldest_ns = 0
        """The oldest append time on the disk when that step began."""
        self._retry_at_ns = 0
        self._failure_count = 0
        self._transient_since_ns: int | None = None
        """When the current run of transient failures began."""
        self._read_back_mismatches: Final[dict[str, int]] = {}
        """The consecutive mismatches of each object key."""
        self._next_cleanup_ns: int | None = None
        self._cleanup_ended_ns = 0
        """When the latest search for orphans, or their deletion, ended."""
        self._late_object_cleanup_ns = 0
        self._next_multipart_cleanup_ns = 0
        self._error: str | None = None

    @property
    def error(self) -> str | None:
        """Why a step failed, or None if it has succeeded since."""
        return self._error

    @property
    def covered_lsn(self) -> int:
        """The LSN below which the local log is fully uploaded to the bucket."""
        return self._covered_lsn

    @property
    def has_removed_orphans(self) -> bool:
        """Whether this node is the coordinator and has removed earlier ones' aborted uploads."""
        return self._is_coordinator and self._has_removed_orphans

    @property
    def is_uploading(self) -> bool:
        """Whether a window's upload is unfinished, or a step of an abandoned one is in progress."""
        return not self._pipeline.is_idle

    @property
    def paced_cpu_percent(self) -> int | None:
        """The share of one CPU that uploads may use, or None if they run at full speed.

        The share grows while the oldest window is overdue, so it settles at what the writes need.
        """
        if self._backlog_since_ns is None or self._is_expedited:
            return None
        done_count = self._count_below(max(self._covered_lsn, self._uploaded_lsn))
        if not self._count_below(self._requested_lsn) <= done_count < len(self._windows):
            return None
        due_ns = max(self._backlog_since_ns, self._due_since_ns(self._windows[done_count]))
        overdue_s = max(0, self._now_ns - due_ns) / SECOND_NS
        if overdue_s >= CLOUD_PACED_S_MAX or self._now_ns < self._backlog_since_ns:
            return None
        return round(CLOUD_PACED_CPU_PERCENT_MIN * math.exp2(overdue_s / CLOUD_PACED_DOUBLING_S))

    @property
    def droppable(self) -> LocalWindow | None:
        """The oldest window, if it is uploaded, not kept for replicas and not being dropped."""
        if self._is_dropping or not self._windows:
            return None
        until_lsn = min(self._covered_lsn, self._droppable_below_lsn)
        return self._windows[0] if self._windows[0].end_lsn <= until_lsn else None

    def wakes_ns(self, now_ns: int) -> int:
        """Return the latest time at which the driver must send a ``Tick``."""
        if now_ns < self._retry_at_ns:
            return self._retry_at_ns
        wakes = []
        if not (self.is_uploading or self._is_cleaning_up):
            if waiting := self._windows_to_upload():
                is_due = self._is_due(waiting)
                wakes.append(now_ns if is_due else waiting[0].newest_ns + self._age_ns)
            if self._is_coordinator and self._next_cleanup_ns is not None:
                wakes += [self._next_cleanup_ns, self._next_multipart_cleanup_ns]
        return min(wakes, default=now_ns + CLOUD_RETRY_S_MAX * SECOND_NS)

    def receive(self, event: Event, now_ns: int) -> None:
        """Apply an event. Call ``take`` afterwards for the next effects."""
        self._now_ns = now_ns
        if self._next_cleanup_ns is None:
            self._next_cleanup_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            self._next_multipart_cleanup_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS
        match event:
            case Sealed():
                self._windows.append(event.window)
                if event.fixed_build is not None:
                    self._selector.fix_build(event.window, event.fixed_build)
                if event.is_covered:
                    self._covered_lsn = max(self._covered_lsn, event.window.end_lsn)
            case Requested():
                self._requested_lsn = max(self._requested_lsn, event.end_lsn)
            case Expedited():
                self._is_expedited = True
            case Covered():
                self._covered_lsn = max(self._covered_lsn, event.end_lsn)
            case DropsAllowed():
                self._droppable_below_lsn = event.end_lsn
            case Elected() | Deposed():
                self._change_role(leads=isinstance(event, Elected))
            case Assigned():
                self._restart_for_new_slots()
            case Resumed():
                assert self._pipeline.is_idle, "a later commit would skip the deferred slots"
                self._uploaded_lsn = 0
            case OrphansRemoved():
                self._late_object_cleanup_ns = now_ns + JANITOR_LATE_S * SECOND_NS
                self._next_cleanup_ns = min(self._next_cleanup_ns, self._late_object_cleanup_ns)
            case WindowsDeleted():
                self._forget_windows_below(event.end_lsn)

    def retry_now(self) -> None:
        """Forget the last error and its backoff, because the cause has been removed."""
        self._error, self._transient_since_ns = None, None
        self._retry_at_ns = self._failure_count = 0

    def take(self, permit_windows_max: int | None = None) -> Effect | None:
        """Return an effect to start now, or None. Call it until it returns None.

        ``permit_windows_max`` is None if uploads need no permit. Otherwise it is the most windows
        that one permit may cover, and with 0 no further upload starts.
        """
        self._track_backlog()
        self._pipeline.builds_max = self._expedited_builds_max if self._is_expedited else 1
        is_backing_off = self._now_ns < self._retry_at_ns
        oldest = self.droppable
        if oldest is not None and not (is_backing_off and self._has_drop_failed):
            self._is_dropping = True
            return Drop(oldest)
        if not is_backing_off and not self._is_cleaning_up:
            if self._cleanup_step is None:
                self._plan_next(permit_windows_max)
            if self._cleanup_step is not None:
                self._is_cleaning_up = True
                self._cleanup_oldest_ns = self._oldest_local_ns()
                return self._cleanup_step
        elif not is_backing_off and self._has_removed_orphans:
            # A cleanup starts between uploads, but later ones need not wait for its end.
            waiting = self._windows_to_upload()
            if waiting and self._is_due(waiting):
                self._add_uploads(waiting, permit_windows_max)
        return self._pipeline.take(self._now_ns, is_backing_off=is_backing_off)

    def complete(self, effect: Effect, result: Result, now_ns: int) -> None:
        """Apply the result of an effect that ``take`` returned."""
        self._now_ns = now_ns
        if isinstance(effect, Drop):
            self._complete_drop(effect, result)
        elif isinstance(effect, _CleanupStep):
            self._complete_cleanup(effect, result)
            if self._cleanup_step is None:
                self._schedule_cleanup_after(effect)
        else:
            self._complete_upload_step(effect, result)

    def _change_role(self, *, leads: bool) -> None:
        # Effects in progress still report their results.
        self._pipeline.abandon()
        self._cleanup_step = None
        self._is_coordinator, self._has_removed_orphans = leads, not leads
        self._retry_at_ns = self._failure_count = 0
        # Uploads started under the previous coordinator may arrive late.
        self._next_cleanup_ns = (
            self._now_ns + (JANITOR_LATE_S if leads else JANITOR_INTERVAL_S) * SECOND_NS
        )
        self._next_multipart_cleanup_ns = self._now_ns + UPLOADS_INTERVAL_S * SECOND_NS

    def _restart_for_new_slots(self) -> None:
        # Restart from the oldest window: a slot's watermark must not skip older data.
        self._pipeline.abandon_without_permit()
        self._has_slot_assignment, self._permit_has_all_slots = True, False
        self._uploaded_lsn = self._retry_at_ns = self._failure_count = 0

    def _forget_windows_below(self, end_lsn: int) -> None:
        count = self._count_below(end_lsn)
        self._selector.forget(self._windows[:count])
        del self._windows[:count]
        self._pipeline.abandon_below(end_lsn)

    def _count_below(self, end_lsn: int) -> int:
        return bisect_right(self._windows, end_lsn, key=attrgetter("end_lsn"))

    # --- Results ---

    def _complete_upload_step(self, step: UploadStep, result: Result) -> None:
        if isinstance(result, Failed):
            is_current = self._pipeline.failed(step, needs_rebuild=result.needs_rebuild)
            if is_current or self._is_coordinator:
                self._handle_failure(result)
            return
        if isinstance(step, Check):
            count = self._read_back_mismatches.pop(step.built.key, 0) + 1
            if isinstance(result, Mismatch):
                self._pipeline.mismatched(step, is_failure=count >= CLOUD_MISMATCHES_MAX)
                if count >= CLOUD_MISMATCHES_MAX:
                    self._back_off(f"{step.built.key} differs from what was uploaded")
                else:
                    self._read_back_mismatches[step.built.key] = count
                return
        if isinstance(step, Build):
            assert isinstance(result, Built)
            self._pipeline.built(step, result.objects)
        elif end_lsn := self._pipeline.succeeded(step, self._now_ns):
            if isinstance(result, PartlyCommitted):
                self._covered_lsn = max(self._covered_lsn, result.incomplete_lsn)
                self._uploaded_lsn = end_lsn
            elif not isinstance(result, OwnSlotsCommitted):
                self._covered_lsn = max(self._covered_lsn, end_lsn)
            elif self._permit_has_all_slots:
                self._uploaded_lsn = end_lsn
        # These two are repeated before a retry, so they do not show that it will succeed.
        if not isinstance(step, RequestPermit | Announce):
            self._clear_error()

    def _complete_drop(self, drop: Drop, result: Result) -> None:
        self._is_dropping = False
        had_failed, self._has_drop_failed = self._has_drop_failed, isinstance(result, Failed)
        if isinstance(result, Failed):
            self._handle_failure(result)
            return
        self._forget_windows_below(drop.window.end_lsn)
        if had_failed:
            self._clear_error()

    def _complete_cleanup(self, step: _CleanupStep, result: Result) -> None:
        is_current = self._cleanup_step is step
        self._cleanup_step, self._is_cleaning_up = None, False
        if isinstance(result, Failed):
            if is_current or self._is_coordinator:
                self._handle_failure(result)
            if not isinstance(step, ListUploads):
                # Orphans can contain duplicate messages, so retry before the next hourly cleanup.
                soon_ns = self._now_ns + JANITOR_LATE_S * SECOND_NS
                self._next_cleanup_ns = min(self._next_cleanup_ns or soon_ns, soon_ns)
            return
        self._clear_error()
        if not is_current:
            return
        if isinstance(result, Listed):
            self._cleanup_step = self._plan_deletion(result)
            self._has_removed_orphans |= self._cleanup_step is None
        elif isinstance(step, Delete) and step.keys:
            self._has_removed_orphans = True
        elif isinstance(result, UploadsListed):
            limit_ns = self._now_ns - UPLOAD_AGE_S * SECOND_NS
            left = tuple(upload for upload in result.uploads if upload.begun_ns < limit_ns)
            self._cleanup_step = Delete((), left) if left else None

    def _schedule_cleanup_after(self, last_step: _CleanupStep) -> None:
        """Start the interval when a cleanup ends, so that slow ones do not run back to back."""
        now_ns = self._now_ns
        if isinstance(last_step, List) or (isinstance(last_step, Delete) and last_step.keys):
            self._cleanup_ended_ns = now_ns
            periodic_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            self._next_cleanup_ns = min(self._next_cleanup_ns or periodic_ns, periodic_ns)
        else:
            self._next_multipart_cleanup_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS

    def _handle_failure(self, failure: Failed) -> None:
        now_ns = self._now_ns
        if failure.is_transient:
            if self._transient_since_ns is None:
                self._transient_since_ns = now_ns
            if now_ns - self._transient_since_ns < CLOUD_TRANSIENT_S * SECOND_NS:
                self._retry_at_ns = now_ns + round(CLOUD_TRANSIENT_RETRY_S * SECOND_NS)
                return
        self._back_off(failure.reason)

    def _back_off(self, reason: str) -> None:
        self._error = reason
        # Concurrent steps that fail together count once.
        if self._now_ns >= self._retry_at_ns:
            wait_s = min(CLOUD_RETRY_S_MIN << min(self._failure_count, 16), CLOUD_RETRY_S_MAX)
            self._failure_count += 1
            self._retry_at_ns = self._now_ns + wait_s * SECOND_NS

    def _clear_error(self) -> None:
        is_failing = self._pipeline.is_failing or self._has_drop_failed
        if not is_failing and self._now_ns >= self._retry_at_ns:
            self._failure_count, self._error, self._transient_since_ns = 0, None, None

    # --- Planning ---

    def _track_backlog(self) -> None:
        if self.is_uploading or ((waiting := self._windows_to_upload()) and self._is_due(waiting)):
            if self._backlog_since_ns is None:
                self._backlog_since_ns = self._now_ns
        else:
            self._backlog_since_ns, self._is_expedited = None, False
            self._pipeline.unblocked_builds_count = 0

    def _plan_next(self, permit_windows_max: int | None) -> None:
        """Plan a cleanup step or further uploads, whichever is due."""
        now_ns = self._now_ns
        cleanup_ns = self._next_cleanup_ns if self._is_coordinator else None
        if cleanup_ns is not None and now_ns >= self._next_multipart_cleanup_ns:
            # Unfinished uploads may be using up the space, so this runs even if uploads are failing.
            self._cleanup_step = ListUploads()
            return
        waiting = self._windows_to_upload()
        # A cleanup starts between uploads. A backlog delays it by at most one interval, which does not
        # start during the previous cleanup, so that slow cleanups cannot starve the uploads.
        is_late = cleanup_ns is not None and (
            now_ns >= max(cleanup_ns, self._cleanup_ended_ns) + JANITOR_INTERVAL_S * SECOND_NS
        )
        if waiting and self._is_due(waiting) and self._has_removed_orphans and not is_late:
            self._add_uploads(waiting, permit_windows_max)
        elif self.is_uploading:
            return
        elif not self._has_removed_orphans:
            self._cleanup_step = List()
        elif not self._is_coordinator and not self._has_drop_failed:
            # Another node has since uploaded the data that failed here.
            self._error, self._transient_since_ns = None, None
        elif cleanup_ns is not None and now_ns >= cleanup_ns:
            # The next periodic cleanup is scheduled when this one ends.
            late_ns = self._late_object_cleanup_ns
            self._next_cleanup_ns = late_ns if late_ns > now_ns else sys.maxsize
            self._cleanup_step = List()

    def _add_uploads(self, waiting: list[LocalWindow], permit_windows_max: int | None) -> None:
        pipeline = self._pipeline
        select = partial(
            self._selector.select,
            now_ns=self._now_ns,
            is_cpu_bound=self._is_expedited and pipeline.is_cpu_bound,
            is_replica=permit_windows_max is not None,
        )
        if permit_windows_max is None:
            if pipeline.can_add:
                pipeline.add(select(waiting))
        elif permit_windows_max and pipeline.is_idle:
            # A group longer than the concurrency spreads the cost of its permit and commit.
            count_max = min(permit_windows_max, 2 * pipeline.concurrency - 1)
            builds: list[LocalWindow] = []
            while waiting and len(builds) < count_max and self._is_due(waiting):
                builds.append(select(waiting))
                waiting = self._windows[self._count_below(builds[-1].end_lsn) :]
            pipeline.add_group(builds)
            self._permit_has_all_slots = True

    def _windows_to_upload(self) -> list[LocalWindow]:
        """Return the windows that may have data for this node to upload, and are not started."""
        if not (self._is_coordinator or self._has_slot_assignment):
            return []
        done_lsn = max(self._covered_lsn, self._uploaded_lsn, self._pipeline.end_lsn)
        return self._windows[self._count_below(done_lsn) :]

    def _is_due(self, waiting: list[LocalWindow]) -> bool:
        """Return whether the oldest log window is due for upload by age, request or backlog."""
        oldest, bytes_max = waiting[0], self._local_bytes_max
        return (
            oldest.newest_ns + self._age_ns <= self._now_ns
            or oldest.end_lsn <= self._requested_lsn
            or (
                waiting[-1].end_lsn - oldest.first_lsn > bytes_max
                and sum(window.used_bytes for window in waiting) > bytes_max
            )
        )

    def _due_since_ns(self, window: LocalWindow) -> int:
        """Estimate when a window became due, by age or by the size of the log after it."""
        at = self._count_below(window.first_lsn + self._local_bytes_max)
        aged_ns = window.newest_ns + self._age_ns
        return min(aged_ns, self._windows[at].newest_ns) if at < len(self._windows) else aged_ns

    def _oldest_local_ns(self) -> int:
        return min((window.oldest_ns for window in self._windows), default=self._now_ns)

    def _plan_deletion(self, listed: Listed) -> Delete | None:
        now_ns = self._now_ns
        if listed.is_postponed:
            # The retry must not replace the later search for uploads that arrive late.
            self._late_object_cleanup_ns = now_ns + JANITOR_LATE_S * SECOND_NS
            self._next_cleanup_ns = min(
                self._late_object_cleanup_ns, now_ns + _CLEANUP_RETRY_S * SECOND_NS
            )
        # A window may have been uploaded and dropped since its objects were listed as unreferenced.
        oldest_ns = min(self._cleanup_oldest_ns, self._oldest_local_ns())
        if listed.is_final:
            keys = tuple(
                info.key for _, info in _unreferenced_objects(listed.objects, listed.named)
            )
        else:
            keys = orphans(listed.objects, listed.named, oldest_ns=oldest_ns, now_ns=now_ns)
        return Delete(keys, ()) if keys else None


def _unreferenced_objects(
    objects: Iterable[ObjectInfo], named: AbstractSet[str]
) -> Iterator[tuple[str, ObjectInfo]]:
    """Yield (day, object) for each segment, manifest or topics object not listed in ``named``."""
    for stored in objects:
        if (name := object_name(stored.key)) and name not in named:
            yield object_day(stored.key), stored


def orphans(
    objects: Iterable[ObjectInfo], named: AbstractSet[str], *, oldest_ns: int, now_ns: int
) -> tuple[str, ...]:
    """Return the keys of uploaded objects that are unreferenced and can never be committed.

    ``named`` has the segment and build names in the log. ``oldest_ns`` is the append time of the
    oldest local record not yet uploaded. Objects of that day or later are kept, because a delayed
    delete could race with a new upload of the same key. Foreign keys are kept too.
    """
    first_day = datetime.fromtimestamp(oldest_ns // SECOND_NS, UTC).date().isoformat()
    limit_ns = now_ns - JANITOR_OBJECT_AGE_S * SECOND_NS
    return tuple(
        stored.key
        for day, stored in _unreferenced_objects(objects, named)
        if day < first_day and stored.modified_ns < limit_ns
    )
