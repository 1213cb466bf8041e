"""The state machine that plans uploads, window drops and bucket cleanup. No I/O, no clock.

The driver passes in events, performs one effect at a time, and reports each result.

- A window is dropped only once it is covered: its objects were read back and its manifest records
  are durable.
- No state needs to survive a crash. An interrupted window is uploaded again.
- In a cluster, each node uploads the slots it leads, oldest window first, and all nodes drop
  covered windows.
- Only the coordinator cleans up the bucket, starting with its predecessors' leftovers.
"""

import sys
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, datetime

from msgspec import Struct

from sprawl.clock import SECOND_NS
from sprawl.cloud.store.layout import object_day, object_name
from sprawl.cloud.store.objects import ObjectInfo, Upload
from sprawl.limits import (
    CLOUD_MISMATCHES_MAX,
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

_CLEANUP_RETRY_S = 15


class LocalWindow(Struct, frozen=True):
    """A sealed window ``[first_lsn, end_lsn)`` of the local log, with its range of append times.

    ``cleaned_bytes`` is the part of it that log cleaning has already freed.
    """

    first_lsn: int
    end_lsn: int
    oldest_ns: int
    newest_ns: int
    cleaned_bytes: int = 0

    @property
    def used_bytes(self) -> int:
        """The size of the window, excluding cleaned ranges."""
        return self.end_lsn - self.first_lsn - self.cleaned_bytes


class BuiltObject(Struct, frozen=True):
    """An object to upload. ``key`` is relative to the cluster's prefix."""

    key: str
    size_bytes: int
    sha256: bytes


# --- Effects: the driver performs each one and reports its result as an event ---


class Build(Struct, frozen=True):
    """Convert a sealed log window to Parquet segments, kept until it is dropped or rebuilt."""

    window: LocalWindow


class Put(Struct, frozen=True):
    """Upload one object created from a log window, overwriting any with the same key."""

    window: LocalWindow
    built: BuiltObject


class Check(Struct, frozen=True):
    """Read an uploaded object back. Report ``Mismatch`` if it is missing or different."""

    window: LocalWindow
    built: BuiltObject


class Record(Struct, frozen=True):
    """Commit the manifest records of an uploaded log window, unless the log already has them."""

    window: LocalWindow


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


Effect = Build | Put | Check | Record | Drop | List | ListUploads | Delete

# --- Events ---


class Sealed(Struct, frozen=True):
    """A log window is sealed and durable. Also sent at startup for each one, oldest first.

    ``is_covered`` means that the log already has the window's manifest records.
    """

    window: LocalWindow
    is_covered: bool = False


class Requested(Struct, frozen=True):
    """The sealed log windows below ``end_lsn`` should be uploaded now, regardless of age."""

    end_lsn: int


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
    """This node gained slots or the coordinator changed, so all windows must be reconsidered.

    Must not be sent between taking an effect and reporting its result.
    """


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
    """The effect last returned by ``UploadPlanner.take`` succeeded."""


class OwnSlotsCommitted(Struct, frozen=True):
    """The slots that this node leads in a log window are uploaded and committed.

    ``Covered`` follows once the other leaders have uploaded theirs.
    """


class Mismatch(Struct, frozen=True):
    """``Check`` found the object missing or different from what was uploaded."""


class Failed(Struct, frozen=True):
    """The current effect failed. It may or may not have been applied."""

    reason: str
    needs_rebuild: bool = False
    """The build is no longer valid, so the window must be rebuilt."""
    is_transient: bool = False
    """Likely caused by a leader change: retry soon, and report an error only if it persists."""


class Tick(Struct, frozen=True):
    """Time has passed. Send it no later than ``UploadPlanner.wakes_ns``."""


_EffectResult = Built | Listed | UploadsListed | Done | OwnSlotsCommitted | Mismatch | Failed
_RoleChange = Elected | Deposed | Assigned | OrphansRemoved
Event = (
    Sealed
    | Requested
    | Covered
    | DropsAllowed
    | WindowsDeleted
    | Tick
    | _RoleChange
    | _EffectResult
)


class UploadPlanner:
    """Plans one node's uploads. Pass events to ``receive`` and perform the effects from ``take``.

    With ``leads=False``, it uploads nothing until it receives ``Elected`` or ``Assigned``.
    """

    def __init__(self, *, age_s: int, local_bytes_max: int, leads: bool = True) -> None:
        self._is_coordinator = leads
        self._has_removed_orphans = True
        """Whether the objects orphaned by earlier coordinators have been removed."""
        self._age_ns = age_s * SECOND_NS
        self._local_bytes_max = local_bytes_max
        self._windows: list[LocalWindow] = []
        self._has_slot_assignment = False
        self._covered_lsn = 0
        self._uploaded_lsn = 0
        """This node's slots are uploaded below this LSN."""
        self._build_has_all_slots = True
        """Whether the current build includes all slots assigned to this node."""
        self._droppable_below_lsn = sys.maxsize
        self._requested_lsn = 0
        self._steps: list[Effect] = []
        """The remaining steps in order. Empty when idle."""
        self._current_effect: Effect | None = None
        self._is_effect_taken = False
        self._retry_at_ns = 0
        self._failures = 0
        self._transient_since_ns: int | None = None
        """When the current run of transient failures began."""
        self._read_back_mismatches = 0
        self._next_cleanup_ns: int | None = None
        self._late_object_cleanup_ns = 0
        self._next_multipart_cleanup_ns = 0
        self._error: str | None = None

    @property
    def error(self) -> str | None:
        """Why the last step failed, or None if it succeeded."""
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
        """Whether the objects created from a log window are still being uploaded or committed."""
        return bool(self._steps) and isinstance(self._steps[-1], Record)

    @property
    def droppable(self) -> LocalWindow | None:
        """The oldest log window, if it is uploaded and not kept for lagging replicas, or None."""
        until_lsn = min(self._covered_lsn, self._droppable_below_lsn)
        return self._windows[0] if self._windows and self._windows[0].end_lsn <= until_lsn else None

    def wakes_ns(self, now_ns: int) -> int:
        """Return the latest time at which the driver must send a ``Tick``."""
        if self._current_effect is not None:
            return now_ns + CLOUD_RETRY_S_MAX * SECOND_NS
        wakes = [self._retry_at_ns] if self._steps else []
        if (waiting := self._windows_to_upload()) and not self._steps:
            due_ns = (
                now_ns if self._is_due(waiting, now_ns) else waiting[0].newest_ns + self._age_ns
            )
            wakes.append(max(self._retry_at_ns, due_ns))
        if self._is_coordinator:
            if not self._has_removed_orphans:
                wakes.append(self._retry_at_ns)
            if self._next_cleanup_ns is not None:
                wakes.append(
                    max(
                        self._retry_at_ns,
                        min(self._next_cleanup_ns, self._next_multipart_cleanup_ns),
                    )
                )
        return min(wakes, default=now_ns + CLOUD_RETRY_S_MAX * SECOND_NS)

    def receive(self, event: Event, now_ns: int) -> None:
        """Apply an event. Call ``take`` afterwards for the next effect."""
        if self._next_cleanup_ns is None:
            self._next_cleanup_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            self._next_multipart_cleanup_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS
        match event:
            case Sealed():
                self._windows.append(event.window)
                if event.is_covered:
                    self._covered_lsn = max(self._covered_lsn, event.window.end_lsn)
            case Requested():
                self._requested_lsn = max(self._requested_lsn, event.end_lsn)
            case Covered():
                self._covered_lsn = max(self._covered_lsn, event.end_lsn)
            case DropsAllowed():
                self._droppable_below_lsn = event.end_lsn
            case Elected() | Deposed():
                self._change_role(now_ns, leads=isinstance(event, Elected))
            case Assigned():
                self._restart_for_new_slots()
            case OrphansRemoved():
                self._late_object_cleanup_ns = now_ns + JANITOR_LATE_S * SECOND_NS
                self._next_cleanup_ns = min(self._next_cleanup_ns, self._late_object_cleanup_ns)
            case WindowsDeleted():
                self._forget_windows_below(event.end_lsn)
            case Tick():
                pass
            case _:
                self._handle_result(event, now_ns)
        self._select_next_effect(now_ns)

    def retry_now(self) -> None:
        """Forget the last error and its backoff, because the cause has been removed."""
        self._error, self._transient_since_ns = None, None
        self._retry_at_ns = self._failures = 0

    def take(self) -> Effect | None:
        """Return the next effect, or None if one is in progress or nothing is due."""
        if self._is_effect_taken:
            return None
        self._is_effect_taken = self._current_effect is not None
        return self._current_effect

    def _change_role(self, now_ns: int, *, leads: bool) -> None:
        # Abandon the remaining steps. An effect in progress still reports its result.
        del self._steps[:]
        if not self._is_effect_taken:
            self._current_effect = None
        self._is_coordinator, self._has_removed_orphans = leads, not leads
        self._retry_at_ns = self._failures = 0
        # Uploads started under the previous coordinator may arrive late.
        self._next_cleanup_ns = (
            now_ns + (JANITOR_LATE_S if leads else JANITOR_INTERVAL_S) * SECOND_NS
        )
        self._next_multipart_cleanup_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS

    def _restart_for_new_slots(self) -> None:
        assert not self._is_effect_taken, "the assignment may change only between steps"
        # Restart from the oldest window: a slot's watermark must not skip older data.
        if self._steps and isinstance(self._steps[0], Build):
            self._steps, self._current_effect = [], None
        self._has_slot_assignment, self._build_has_all_slots = True, False
        self._uploaded_lsn = self._retry_at_ns = self._failures = 0

    def _forget_windows_below(self, end_lsn: int) -> None:
        self._windows = [window for window in self._windows if window.end_lsn > end_lsn]
        # Abandon the remaining steps. An effect in progress still reports its result.
        if self._steps and self._is_for_window_below(self._steps[0], end_lsn):
            del self._steps[:]

    @staticmethod
    def _is_for_window_below(step: Effect, end_lsn: int) -> bool:
        return not isinstance(step, List | ListUploads | Delete) and step.window.end_lsn <= end_lsn

    def _handle_result(self, event: _EffectResult, now_ns: int) -> None:
        effect = self._current_effect
        assert effect is not None, f"{event} reported without an effect"
        assert self._is_effect_taken, f"{event} reported for an effect that was not taken"
        self._current_effect, self._is_effect_taken = None, False
        is_abandoned = not self._steps or self._steps[0] is not effect
        match event:
            case Failed():
                self._handle_failure(effect, event, now_ns, is_abandoned=is_abandoned)
                return
            case Mismatch():
                assert isinstance(effect, Check)
                self._read_back_mismatches += 1
                if not is_abandoned:
                    self._steps.insert(0, Put(effect.window, effect.built))
                if self._read_back_mismatches >= CLOUD_MISMATCHES_MAX:
                    self._read_back_mismatches = 0
                    self._back_off(f"{effect.built.key} differs from what was uploaded", now_ns)
                return
        self._failures, self._error, self._transient_since_ns = 0, None, None
        if isinstance(effect, Check):
            self._read_back_mismatches = 0
        if isinstance(effect, Drop):
            self._forget_windows_below(effect.window.end_lsn)
        if is_abandoned or not self._steps:
            return
        del self._steps[0]
        if isinstance(event, Built):
            assert isinstance(effect, Build)
            self._steps, self._build_has_all_slots = (
                _upload_steps(effect.window, event.objects),
                True,
            )
        elif isinstance(event, Listed):
            self._steps = self._cleanup_steps(event, now_ns)
            self._has_removed_orphans = self._has_removed_orphans or not self._steps
        elif isinstance(effect, Delete) and effect.keys:
            self._has_removed_orphans = True
        elif isinstance(event, UploadsListed):
            limit_ns = now_ns - UPLOAD_AGE_S * SECOND_NS
            left = tuple(upload for upload in event.uploads if upload.begun_ns < limit_ns)
            self._steps = [Delete((), left)] if left else []
        elif isinstance(effect, Record) and not isinstance(event, OwnSlotsCommitted):
            self._covered_lsn = max(self._covered_lsn, effect.window.end_lsn)
        elif isinstance(effect, Record) and self._build_has_all_slots:
            self._uploaded_lsn = effect.window.end_lsn

    def _handle_failure(
        self, effect: Effect, event: Failed, now_ns: int, *, is_abandoned: bool
    ) -> None:
        if event.is_transient and self._transient_since_ns is None:
            self._transient_since_ns = now_ns
        if (
            event.is_transient
            and now_ns - (self._transient_since_ns or 0) < CLOUD_TRANSIENT_S * SECOND_NS
        ):
            self._retry_at_ns = now_ns + round(CLOUD_TRANSIENT_RETRY_S * SECOND_NS)
        elif self._is_coordinator or not is_abandoned:
            self._back_off(event.reason, now_ns)
        # Interrupt a failing upload for cleanup, as unfinished uploads may be using up the space.
        # Never interrupt a commit: rebuilding its remainder would duplicate data in the bucket.
        is_late = (
            self._is_coordinator
            and now_ns >= self._next_multipart_cleanup_ns
            and not isinstance(effect, Record)
        )
        if isinstance(effect, List | ListUploads | Delete) or is_late or event.needs_rebuild:
            del self._steps[:]
        if isinstance(effect, List | Delete):
            # Orphans can contain duplicate messages, so retry before the next hourly cleanup.
            soon_ns = now_ns + JANITOR_LATE_S * SECOND_NS
            self._next_cleanup_ns = min(self._next_cleanup_ns or soon_ns, soon_ns)

    def _back_off(self, reason: str, now_ns: int) -> None:
        self._error = reason
        wait_s = min(CLOUD_RETRY_S_MIN << min(self._failures, 16), CLOUD_RETRY_S_MAX)
        self._failures += 1
        self._retry_at_ns = now_ns + wait_s * SECOND_NS

    def _select_next_effect(self, now_ns: int) -> None:
        if self._current_effect is not None or now_ns < self._retry_at_ns:
            return
        if not self._steps:
            self._steps = self._next_steps(now_ns)
        if self._steps:
            self._current_effect = self._steps[0]

    def _next_steps(self, now_ns: int) -> list[Effect]:
        if (
            self._is_coordinator
            and self._next_cleanup_ns is not None
            and now_ns >= self._next_multipart_cleanup_ns
        ):
            # This is a single quick request, so it runs first regardless of the upload backlog.
            self._next_multipart_cleanup_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS
            return [ListUploads()]
        if (oldest := self.droppable) is not None:
            return [Drop(oldest)]
        if not self._has_removed_orphans:
            return [List()]
        if (waiting := self._windows_to_upload()) and self._is_due(waiting, now_ns):
            return [Build(waiting[0])]
        if not self._is_coordinator:
            # Another node has since uploaded the data that failed here.
            self._error, self._transient_since_ns = None, None
        elif self._next_cleanup_ns is not None and now_ns >= self._next_cleanup_ns:
            self._next_cleanup_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            if self._late_object_cleanup_ns > now_ns:
                self._next_cleanup_ns = min(self._next_cleanup_ns, self._late_object_cleanup_ns)
            return [List()]
        return []

    def _windows_to_upload(self) -> list[LocalWindow]:
        """Return the windows that may still contain data for this node to upload."""
        if not (self._is_coordinator or self._has_slot_assignment):
            return []
        done_lsn = max(self._covered_lsn, self._uploaded_lsn)
        return [window for window in self._windows if window.end_lsn > done_lsn]

    def _is_due(self, waiting: list[LocalWindow], now_ns: int) -> bool:
        """Return whether the oldest log window is due for upload by age, request or backlog."""
        return (
            waiting[0].newest_ns + self._age_ns <= now_ns
            or waiting[0].end_lsn <= self._requested_lsn
            or sum(window.used_bytes for window in waiting) > self._local_bytes_max
        )

    def _cleanup_steps(self, listed: Listed, now_ns: int) -> list[Effect]:
        if listed.is_postponed:
            # The retry must not replace the later search for uploads that arrive late.
            self._late_object_cleanup_ns = now_ns + JANITOR_LATE_S * SECOND_NS
            self._next_cleanup_ns = min(
                self._late_object_cleanup_ns, now_ns + _CLEANUP_RETRY_S * SECOND_NS
            )
        oldest_ns = min((window.oldest_ns for window in self._windows), default=now_ns)
        if listed.is_final:
            keys = tuple(info.key for _, info in _unreferenced(listed.objects, listed.named))
        else:
            keys = orphans(listed.objects, listed.named, oldest_ns=oldest_ns, now_ns=now_ns)
        return [Delete(keys, ())] if keys else []


def _upload_steps(window: LocalWindow, objects: tuple[BuiltObject, ...]) -> list[Effect]:
    steps: list[Effect] = []
    for built in objects:
        steps += [Put(window, built), Check(window, built)]
    return [*steps, Record(window)]


def _unreferenced(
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
        for day, stored in _unreferenced(objects, named)
        if day < first_day and stored.modified_ns < limit_ns
    )
