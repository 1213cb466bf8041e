"""The state of the windows that are being uploaded. No I/O, no clock.

Each window is built, announced, uploaded, verified and committed, and several are at different
steps at once. The invariants:

- Builds start and are announced in log order.
- Windows are committed in log order, each after all of its objects were verified.
- A topics object marks a build as complete. It is uploaded only after all earlier windows are
  verified, so a restore from the bucket never finds a later build without an earlier one.
- The segments in the worker's memory are bounded by count and by size.
- After an upload is abandoned, nothing is built until its running steps have finished.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from msgspec import Struct

from sprawl.cloud.store.layout import DATA_PREFIX, TOPICS_PREFIX
from sprawl.limits import (
    CLOUD_EXPEDITED_BUILDS_MAX,
    CLOUD_FAST_PUT_S,
    CLOUD_HOST_BYTES_PER_BUILD,
    CLOUD_UNCOMMITTED_WINDOWS_MAX,
    CLOUD_UPLOAD_BUFFER_BYTES,
    CLOUD_UPLOAD_WINDOWS_MAX,
)
from sprawl.system.clock import SECOND_NS


class LocalWindow(Struct, frozen=True):
    """A sealed window ``[first_lsn, end_lsn)`` of the local log, with its range of append times.

    ``cleaned_bytes`` is the part of it that log cleaning has already freed. In the steps of an
    upload, it can be several consecutive windows that ``BuildSelector`` has combined.
    """

    first_lsn: int
    end_lsn: int
    oldest_ns: int
    newest_ns: int
    cleaned_bytes: int = 0
    is_combined: bool = False
    compresses_lightly: bool = False

    @property
    def used_bytes(self) -> int:
        """The size of the window, excluding cleaned ranges."""
        return self.end_lsn - self.first_lsn - self.cleaned_bytes


class BuiltObject(Struct, frozen=True):
    """An object to upload. ``key`` is relative to the cluster's prefix."""

    key: str
    size_bytes: int


class RequestPermit(Struct, frozen=True):
    """Ask the coordinator for one permit to upload this node's slots in ``windows``."""

    windows: tuple[LocalWindow, ...]


class Build(Struct, frozen=True):
    """Convert a window to Parquet segments. Only the builds of ``keep`` are still needed."""

    window: LocalWindow
    keep: tuple[LocalWindow, ...] = ()


class Announce(Struct, frozen=True):
    """Check that the bucket is writable, and record which objects ``windows`` will upload."""

    windows: tuple[LocalWindow, ...]


class Put(Struct, frozen=True):
    """Upload one object of a window, overwriting any with the same key."""

    window: LocalWindow
    built: BuiltObject


class Check(Struct, frozen=True):
    """Verify an uploaded object. Report ``Mismatch`` if it is missing or different."""

    window: LocalWindow
    built: BuiltObject


class Record(Struct, frozen=True):
    """Commit the manifest records of verified windows, in order."""

    windows: tuple[LocalWindow, ...]


UploadStep = RequestPermit | Build | Announce | Put | Check | Record


@dataclass(eq=False, slots=True)
class _Upload:
    """The progress of one window."""

    window: LocalWindow
    transfers: list[Put | Check] = field(default_factory=list)
    """The remaining transfers, in order."""
    is_built: bool = False
    has_objects: bool = False
    is_announced: bool = False
    is_transferring: bool = False
    has_failed: bool = False
    is_abandoned: bool = False

    @property
    def is_verified(self) -> bool:
        return self.is_announced and not self.transfers

    @property
    def buffered_bytes(self) -> int:
        """The size of the segments that the worker holds, because they are not verified yet."""
        return sum(
            step.built.size_bytes
            for step in self.transfers
            if isinstance(step, Check) and step.built.key.startswith(DATA_PREFIX)
        )


class UploadPipeline:
    """Orders the steps of concurrent uploads, for ``UploadPlanner``.

    A standalone node adds windows one by one, and commits the oldest as they are verified. A replica
    adds a group of windows under one permit, and commits them together.
    """

    def __init__(self) -> None:
        self.concurrency = CLOUD_UPLOAD_WINDOWS_MAX // 2
        """How many windows may transfer at once. It falls when a put is slow or a step fails."""
        self.builds_max = 1
        """How many windows may be built at once."""
        self._uploads: list[_Upload] = []
        self.unblocked_builds_count = 0
        """The builds of the current backlog since one had to wait for transfers."""
        self._is_group = False
        self._needs_permit = False
        # The start time and the uploads of each step in progress.
        self._running_steps: Final[dict[UploadStep, tuple[int, Sequence[_Upload]]]] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no upload is unfinished and no step is in progress."""
        return not (self._uploads or self._running_steps)

    @property
    def is_failing(self) -> bool:
        """Whether a step has failed and not succeeded since."""
        return any(upload.has_failed for upload in self._uploads)

    @property
    def is_cpu_bound(self) -> bool:
        """Whether puts are fast, and recent builds have waited only for other builds."""
        is_fast = self.concurrency == CLOUD_UPLOAD_WINDOWS_MAX
        return is_fast and self.unblocked_builds_count >= self.builds_max

    @property
    def end_lsn(self) -> int:
        """The end of the newest window, or 0 if there is none."""
        return self._uploads[-1].window.end_lsn if self._uploads else 0

    @property
    def can_add(self) -> bool:
        """Whether a standalone node may add another window."""
        unbuilt_count = sum(not upload.is_built for upload in self._uploads)
        return (
            unbuilt_count < self.builds_max and len(self._uploads) < CLOUD_UNCOMMITTED_WINDOWS_MAX
        )

    def add(self, window: LocalWindow) -> None:
        """Start uploading a window without a permit."""
        self._uploads.append(_Upload(window))
        self._is_group = self._needs_permit = False

    def add_group(self, windows: Sequence[LocalWindow]) -> None:
        """Start uploading consecutive windows under one permit."""
        assert self.is_idle, "a node has one permit at a time"
        self._uploads = [_Upload(window) for window in windows]
        self._is_group = self._needs_permit = True

    def abandon(self) -> None:
        """Forget all uploads. Steps in progress still report their results, which are ignored."""
        self._abandon(self._uploads)

    def abandon_without_permit(self) -> None:
        """Forget a group that has not received its permit yet."""
        if self._needs_permit:
            self.abandon()

    def abandon_below(self, end_lsn: int) -> None:
        """Forget the uploads of deleted windows."""
        deleted = [upload for upload in self._uploads if upload.window.end_lsn <= end_lsn]
        # A permit's objects are committed together or not at all.
        is_group_lost = self._is_group and any(upload.has_objects for upload in deleted)
        self._abandon(self._uploads if is_group_lost else deleted)

    def take(self, now_ns: int, *, is_backing_off: bool) -> UploadStep | None:
        """Start a step and return it. In a backoff, only windows before a failed one continue."""
        uploads = self._uploads
        if is_backing_off:
            uploads = list(takewhile(lambda upload: not upload.has_failed, uploads))
        if not uploads or (found := self._next_step(uploads)) is None:
            return None
        step, affected = found
        if isinstance(step, Put | Check):
            affected[0].is_transferring = True
        self._running_steps[step] = now_ns, affected
        return step

    def built(self, step: Build, objects: Sequence[BuiltObject]) -> None:
        """Complete a build. ``objects`` are uploaded in the given order."""
        for upload in self._finish(step):
            upload.is_built, upload.has_objects, upload.has_failed = True, bool(objects), False
            upload.transfers = [kind(step.window, one) for one in objects for kind in (Put, Check)]

    def succeeded(self, step: UploadStep, now_ns: int) -> int:
        """Complete a step other than a build. Return the end LSN of what it committed, or 0."""
        started_ns, _ = self._running_steps[step]
        uploads = self._finish(step)
        for upload in uploads:
            if isinstance(step, RequestPermit):
                self._needs_permit = False
            elif isinstance(step, Announce):
                upload.is_announced = True
            elif isinstance(step, Record):
                self._uploads.remove(upload)
            else:
                del upload.transfers[0]
                upload.has_failed = False
        if isinstance(step, Put) and step.built.key.startswith(DATA_PREFIX):
            # Concurrent puts share the bandwidth, so on a slow link they would all time out.
            change = 1 if now_ns - started_ns < CLOUD_FAST_PUT_S * SECOND_NS else -1
            self.concurrency = max(1, min(self.concurrency + change, CLOUD_UPLOAD_WINDOWS_MAX))
        return uploads[-1].window.end_lsn if uploads and isinstance(step, Record) else 0

    def mismatched(self, step: Check, *, is_failure: bool) -> None:
        """Complete a check that found other bytes, and upload the object again."""
        for upload in self._finish(step):
            upload.transfers.insert(0, Put(step.window, step.built))
            upload.has_failed |= is_failure

    def failed(self, step: UploadStep, *, needs_rebuild: bool) -> bool:
        """Complete a failed step, which will be retried. Return False if it was abandoned."""
        if not (uploads := self._finish(step)):
            return False
        self.concurrency = 1
        uploads[0].has_failed = True
        later = self._uploads[self._uploads.index(uploads[0]) :]
        if self._is_group and (needs_rebuild or isinstance(step, RequestPermit | Build)):
            # The next group has one window, so one that cannot be built blocks no earlier ones.
            self.abandon()
        elif needs_rebuild:
            self._abandon(later)
        elif isinstance(step, Build):
            # The retry may select other slots, and needs the memory of the later builds.
            self._abandon(later[1:])
        else:
            for upload in later:
                # The bucket may have changed hands by the time of the retry.
                upload.is_announced &= not upload.transfers
        return True

    def _finish(self, step: UploadStep) -> list[_Upload]:
        """Remove a running step, and return those of its uploads that are not abandoned."""
        _, uploads = self._running_steps.pop(step)
        if isinstance(step, Put | Check):
            uploads[0].is_transferring = False
        return [upload for upload in uploads if not upload.is_abandoned]

    def _abandon(self, uploads: Sequence[_Upload]) -> None:
        for upload in uploads:
            upload.is_abandoned = True
        self._uploads = [upload for upload in self._uploads if not upload.is_abandoned]

    def _next_step(self, uploads: list[_Upload]) -> tuple[UploadStep, list[_Upload]] | None:
        running = {type(step) for step in self._running_steps}
        if self._needs_permit:
            return None if running else (RequestPermit(_windows(uploads)), list(uploads))
        verified = list(takewhile(lambda upload: upload.is_verified, uploads))
        is_complete = not self._is_group or len(verified) == len(self._uploads)
        if verified and is_complete and Record not in running:
            return Record(_windows(verified)), verified
        built = takewhile(lambda upload: upload.is_built, uploads)
        unannounced = [upload for upload in built if not upload.is_announced]
        if unannounced and Announce not in running:
            return Announce(_windows(unannounced)), unannounced
        if (upload := self._next_transfer(uploads[len(verified) :])) is not None:
            return upload.transfers[0], [upload]
        building = [step.window for step in self._running_steps if isinstance(step, Build)]
        started = [one for one in self._uploads if one.is_built or one.window in building]
        upload = next((upload for upload in uploads if upload not in started), None)
        if upload is not None and self._may_build(upload.window, building):
            self.unblocked_builds_count += 1
            return Build(upload.window, _windows(started)), [upload]
        return None

    def _next_transfer(self, unverified: list[_Upload]) -> _Upload | None:
        free = self.concurrency
        for upload in unverified:
            if not upload.transfers:
                continue
            is_marker = upload.transfers[0].built.key.startswith(TOPICS_PREFIX)
            is_due = upload is unverified[0] if is_marker else free > 0
            if is_due and upload.is_announced and not upload.is_transferring:
                return upload
            free -= not is_marker
        return None

    def _may_build(self, window: LocalWindow, building: Sequence[LocalWindow]) -> bool:
        if len(building) >= self.builds_max:
            return False
        if any(one.is_abandoned for _, uploads in self._running_steps.values() for one in uploads):
            return False
        sizes = [size for upload in self._uploads if (size := upload.buffered_bytes)]
        sizes += (one.used_bytes for one in building)
        buffer_bytes = CLOUD_UPLOAD_BUFFER_BYTES * max(2, self.builds_max) // 2
        if sizes and (
            len(sizes) >= self.concurrency or sum(sizes) + window.used_bytes > buffer_bytes
        ):
            self.unblocked_builds_count = 0
            return False
        return True


def expedited_builds_max(cpu_cores: float, memory_bytes: int) -> int:
    """Return how many windows a host builds at once while its disk is filling.

    A large host leaves half of its CPUs to the node and the transfers.
    """
    by_cpu = max(min(cpu_cores, 2), cpu_cores / 2)
    by_memory = memory_bytes / CLOUD_HOST_BYTES_PER_BUILD
    return max(1, round(min(by_cpu, by_memory, CLOUD_EXPEDITED_BUILDS_MAX)))


def _windows(uploads: Sequence[_Upload]) -> tuple[LocalWindow, ...]:
    return tuple(upload.window for upload in uploads)
