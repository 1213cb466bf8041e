"""Create, recycle and delete log files, and account for their space.

Overwriting a file is about twice as fast as growing one, so released space is not returned to the
file system at once. A file without extents becomes a *spare*, which the next log file reuses. All
such *reclaimable* space holds deleted data. It is returned after ``LOG_RECLAIM_DELAY_S``, or sooner
if the disk limit needs it: spares are unlinked, the dead pages of other files are punched out, and
the file being written is truncated after its last extent.
"""

import contextlib
import logging
import os
import secrets
import sys
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from sprawl._native import ExtentWriter, LogFiles, encode_file_header
from sprawl.common.native_types import Extent
from sprawl.limits import (
    DISK_FULL_RETRY_S,
    LOG_OPEN_FILES_MAX,
    LOG_RECLAIM_DELAY_S,
    LOG_SPARE_FILES_MAX,
    MIB,
)
from sprawl.log.store.files.active_list import read_active_list, write_active_list
from sprawl.log.store.files.extent_map import add_file_range
from sprawl.log.store.files.layout import (
    ADOPTED_FILE_NUMBER,
    PAGE_BYTES,
    SPARE_SUFFIX,
    ExtentKind,
    decode_new_extent,
    file_name,
    file_number,
    read_file_header,
)
from sprawl.log.store.files.write_policy import WritePolicy
from sprawl.log.store.filesystem import NO_SPACE_ERRNOS, sync_folder
from sprawl.log.store.open_files import OpenFiles
from sprawl.log.store.payloads import Range
from sprawl.log.store.threads import current_threads
from sprawl.system import portable
from sprawl.system.clock import SECOND_NS, Clock

_log: Final = logging.getLogger("sprawl.log")
_RECLAIM_INTERVAL_S: Final = 1.0


class NewFile(NamedTuple):
    """A log file that has its header, but still the name of a spare."""

    path: Path
    number: int
    salt: int


@dataclass(slots=True)
class _File:
    """The use of one file's space.

    Attributes:
        live_bytes: The size of its stored extents, and of dead pages that cannot be punched out.
        extent_bytes: The size of its stored extents.
        is_open: Whether it may still get extents, and so must be kept even without any.
        unwritten: The allocated offsets after the last stored extent of an open file.
        dead: The offsets of released extents.
        unpunched: The dead pages that could not be punched out, and still have their data.
        reclaimable_since_ns: When the oldest of ``dead`` and ``unwritten`` arose.
    """

    live_bytes: int = 0
    extent_bytes: int = 0
    is_open: bool = False
    unwritten: Range = (0, 0)
    dead: list[Range] = field(default_factory=list)
    unpunched: list[Range] = field(default_factory=list)
    reclaimable_since_ns: int = 0

    @property
    def reclaimable_bytes(self) -> int:
        return sum(max(0, end - start) for start, end in (self.unwritten, *self.dead))


class _Spare(NamedTuple):
    path: Path
    size_bytes: int
    released_ns: int


class FileSpace:
    """The files in ``folder``, of which ``live_bytes`` gives the use by number. Thread-safe.

    Methods block, and those that create files raise OSError.
    """

    def __init__(
        self,
        folder: Path,
        live_bytes: Mapping[int, int],
        *,
        log_id: int,
        number_min: int,
        file_bytes: int,
        is_volatile: bool,
        clock: Clock,
    ) -> None:
        self.folder: Final = folder
        self.descriptors: Final = LogFiles(folder, LOG_OPEN_FILES_MAX)
        self.writer: Final = ExtentWriter(file_bytes, is_volatile=is_volatile)
        self.write_policy: Final = WritePolicy(file_bytes)
        self.release_count = 0
        """Increases after extents have left LMDB, and before their space is reused."""
        self.used_bytes = sum(live_bytes.values())
        """The space that cannot be returned to the file system."""
        self.has_untracked_space = False
        """Whether recovery kept unreferenced files or pages, which may hold missing data."""
        self.open_files: Final = OpenFiles()
        expected = {*live_bytes, *(n for n in read_active_list(folder.parent) if n >= number_min)}
        existing = self.numbers()
        self.missing_numbers: Final = frozenset(expected.difference(existing))
        """The files that should have existed when the log was opened. Some may have been empty."""
        # A missing file that is put back must not replace a new one.
        self.first_new_number: Final = 1 + max(number_min, *expected, *existing, 0)
        """The files from this number on were created since the log was opened."""
        self._next_number = self.first_new_number
        self._log_id: Final = log_id
        self._file_bytes: Final = file_bytes
        self._is_volatile: Final = is_volatile
        self._clock: Final = clock
        # Guards the fields, and is never held during I/O.
        self._lock: Final = threading.Lock()
        # Keeps a file from being recycled while holes are punched in it. Taken before `_lock`.
        self._io_lock: Final = threading.RLock()
        self._files: Final = {number: _File(size, size) for number, size in live_bytes.items()}
        self._reclaimable: Final[dict[int, _File]] = {}
        self._append_numbers: Final[list[int]] = []
        self._spares: Final[list[_Spare]] = []
        self._allocated_bytes_max = 0
        self._requested_ns: int | None = None
        self._threads: Final = current_threads.get()
        self._stop: Final = self._threads.new_event()
        self._thread: threading.Thread | None = None

    def path(self, number: int) -> Path:
        """Return the path of a log file."""
        return self.folder / file_name(number)

    def numbers(self) -> list[int]:
        """Return the numbers of the log files that exist, in ascending order."""
        numbers = (file_number(path.name) for path in self.folder.iterdir())
        return sorted(number for number in numbers if number is not None)

    def is_used(self, number: int) -> bool:
        """Return whether a file has stored extents, or is being written."""
        return number in self._files

    def extent_bytes(self, number: int) -> int:
        """Return the size of the stored extents in a file."""
        file = self._files.get(number)
        return 0 if file is None else file.extent_bytes

    def reclaimable_bytes(self) -> int:
        """Return the size of the allocated space that holds no stored extent."""
        with self._lock:
            in_files = sum(file.reclaimable_bytes for file in self._reclaimable.values())
            return in_files + sum(spare.size_bytes for spare in self._spares)

    def allocated_bytes(self) -> int:
        """Return the size of all files, without their holes."""
        grown_bytes = 0
        for extent in map(decode_new_extent, self.writer.unstored()):
            if (file := self._files.get(extent.file_number)) is not None:
                grown_bytes += max(0, extent.end_offset - max(extent.offset, file.unwritten[1]))
        return self.used_bytes + self.reclaimable_bytes() + grown_bytes

    # --- Background thread ---

    def start(self) -> None:
        """Start to prepare files ahead of the writer, and to delay the return of released space."""
        if self._thread is None:
            write_active_list(self.folder.parent, self._append_numbers)
            self._thread = self._threads.new_thread("sprawl-log-files", self._run)
            self._thread.start()

    def set_headroom(self, size_bytes: int) -> None:
        """Limit the reclaimable space to ``size_bytes``, plus what the log then shrinks by."""
        self._allocated_bytes_max = self.used_bytes + size_bytes
        if self.reclaimable_bytes() > self._headroom_bytes:
            self.writer.interrupt_wait()

    @property
    def _headroom_bytes(self) -> int:
        return max(0, self._allocated_bytes_max - self.used_bytes)

    def close(self) -> None:
        """Stop the thread, return all reclaimable space and close the files."""
        self._stop.set()
        if self._thread is not None:
            self.writer.interrupt_wait()
            self._thread.join()
        self.reclaim()
        self.writer.close()
        self.descriptors.close()

    def _run(self) -> None:
        is_failing = False
        while not self._stop.is_set():
            try:
                if (new_path := self.prepare_append_file()) is not None:
                    # Otherwise commits would spend up to half of their time allocating pages.
                    with contextlib.suppress(OSError):
                        portable.load_into_cache(new_path)
                is_failing = False
            except OSError as error:
                # Commits continue in the active file, and report any error of their own.
                if not is_failing and error.errno not in NO_SPACE_ERRNOS:
                    _log.warning("cannot prepare the next log file in %s: %s", self.folder, error)
                is_failing = True
                self._stop.wait(DISK_FULL_RETRY_S)
            self.reclaim(keeps_recent=True)
            self._threads.wait_until_file_is_needed(self.writer, _RECLAIM_INTERVAL_S)

    # --- New files ---

    def prepare_append_file(self) -> Path | None:
        """Give the writer its next file, if it needs one. Return its path if it should be cached."""
        with self._io_lock:
            if not self.writer.needs_file:
                return None
            # The first file of a boot is never preallocated, because most logs are small.
            is_busy = bool(self._append_numbers)
            spare = self._take_spare() if is_busy else None
            is_direct = not self._is_volatile and self.write_policy.choose_direct_io()
            new = self.create_file(ExtentKind.APPEND, spare)
            try:
                has_room = self.reclaimable_bytes() + 2 * self._file_bytes <= self._headroom_bytes
                size = self.publish_file(new, self._file_bytes if is_busy and has_room else 0)
                with self._lock:
                    file = self._files[new.number]
                    self._mark_reclaimable(new.number, file)
                    file.unwritten = PAGE_BYTES, size
                    self._append_numbers.append(new.number)
                self.open_files.add(self.path(new.number))
                if self._thread is not None:
                    write_active_list(self.folder.parent, self._append_numbers.copy())
                self.writer.set_next_file(
                    self.path(new.number), new.number, new.salt, is_direct=is_direct
                )
            except OSError:
                self.delete_new_file(new.number)
                raise
            grows_fast = is_busy and self._record_file_request()
            return self.path(new.number) if grows_fast and spare is None and not is_direct else None

    def _record_file_request(self) -> bool:
        """Return whether the next file is likely to be full before its unused part is truncated."""
        before_ns, self._requested_ns = self._requested_ns, self._clock.monotonic_ns()
        if before_ns is None:
            return False
        # The active file has to fill first.
        return 2 * (self._requested_ns - before_ns) < LOG_RECLAIM_DELAY_S * SECOND_NS

    def create_file(self, kind: ExtentKind, spare: Path | None = None) -> NewFile:
        """Write the header of a new file, or of a recycled ``spare``. Call ``publish_file`` next."""
        with self._lock:
            number, self._next_number = self._next_number, self._next_number + 1
            self._files[number] = _File(is_open=True)
        new = NewFile(self._spare_path(number), number, secrets.randbits(64))
        try:
            if spare is not None:
                spare.rename(new.path)
                # Otherwise a power failure could leave the new header under the old name.
                self._sync_folder()
            handle = os.open(new.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            with os.fdopen(handle, "wb") as file:
                fields = kind, self._log_id, number, new.salt
                file.write(encode_file_header(*fields, is_first_use=spare is None))
        except OSError:
            self.delete_new_file(number)
            raise
        return new

    def publish_file(self, new: NewFile, preallocated_bytes: int = 0) -> int:
        """Sync a new file and durably give it its final name. Return its size."""
        handle = os.open(new.path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            # macOS could only preallocate by writing zeros.
            if preallocated_bytes > os.fstat(handle).st_size and sys.platform != "darwin":
                _preallocate_if_space_allows(handle, preallocated_bytes)
            if not self._is_volatile:
                portable.fdatasync(handle)
            size = os.fstat(handle).st_size
        finally:
            os.close(handle)
        new.path.rename(self.path(new.number))
        self._sync_folder()
        return size

    def delete_new_file(self, number: int) -> None:
        """Delete a file from ``create_file`` that has no stored extents."""
        with self._lock:
            self._files.pop(number, None)
            self._reclaimable.pop(number, None)
            if number in self._append_numbers:
                self._append_numbers.remove(number)
        self.open_files.discard(self.path(number))
        for path in (self._spare_path(number), self.path(number)):
            unlink_quietly(path)

    def _take_spare(self) -> Path | None:
        """Take the newest spare of a useful size, which is the most likely to be cached."""
        with self._lock:
            for spare in reversed(self._spares):
                if self._file_bytes // 2 <= spare.size_bytes <= 2 * self._file_bytes:
                    self._spares.remove(spare)
                    return spare.path
        return None

    def _spare_path(self, number: int) -> Path:
        return self.folder / (file_name(number) + SPARE_SUFFIX)

    def _sync_folder(self) -> None:
        if not self._is_volatile:
            sync_folder(self.folder)

    # --- Accounting ---

    def account(self, added: Iterable[Extent], removed: Iterable[Extent]) -> None:
        """Record a committed LMDB transaction, and release the files that it has left empty."""
        changed: set[int] = set()
        with self._lock:
            for extent in added:
                if extent.file_bytes:
                    changed.update(self._add(extent))
            for extent in removed:
                if extent.file_bytes and (file := self._files.get(extent.file_number)) is not None:
                    self._resize(file, -extent.file_bytes)
                    self._mark_reclaimable(extent.file_number, file)
                    add_file_range(file.dead, extent)
                    changed.add(extent.file_number)
                    self.release_count += 1
            empty = [
                number
                for number in changed
                if not (file := self._files[number]).is_open and file.extent_bytes <= 0
            ]
            for number in empty:
                self.used_bytes -= self._files.pop(number).live_bytes
                self._reclaimable.pop(number, None)
        for number in empty:
            self.release_file(number)
        if changed and self._thread is None:
            self.reclaim()

    def add_dead_ranges(self, number: int, ranges: Iterable[Range]) -> None:
        """Mark file offsets that an earlier boot did not reclaim. They are due at once."""
        with self._lock:
            if (file := self._files.get(number)) is not None:
                self._reclaimable[number] = file
                file.dead += ranges
                file.reclaimable_since_ns = -LOG_RECLAIM_DELAY_S * SECOND_NS

    def release_file(self, number: int) -> None:
        """Turn a file without extents into a spare."""
        path, spare_path = self.path(number), self._spare_path(number)
        try:
            status = path.stat()
            if status.st_nlink > 1 or number == ADOPTED_FILE_NUMBER:
                # Recycling would overwrite a hard-linked copy.
                path.unlink()
            else:
                path.rename(spare_path)
                with self._lock:
                    self._spares.append(
                        _Spare(spare_path, status.st_size, self._clock.monotonic_ns())
                    )
        except OSError:
            # A full directory rejects the new name.
            unlink_quietly(path)
        self.descriptors.close(number)

    def _add(self, extent: Extent) -> list[int]:
        """Count a stored extent. Return the earlier files that the writer has therefore left."""
        file = self._files.setdefault(extent.file_number, _File())
        self._resize(file, extent.file_bytes)
        if extent.file_number not in self._append_numbers:
            file.is_open = False
            return []
        self.write_policy.record_append(extent.file_bytes)
        file.unwritten = max(file.unwritten[0], extent.end_offset), file.unwritten[1]
        left = self._append_numbers[: self._append_numbers.index(extent.file_number)]
        del self._append_numbers[: len(left)]
        for number in left:
            self.open_files.discard(self.path(number))
            file = self._files[number]
            self._mark_reclaimable(number, file)
            file.dead.append(file.unwritten)
            file.is_open, file.unwritten = False, (0, 0)
        return left

    def _resize(self, file: _File, change_bytes: int) -> None:
        file.extent_bytes += change_bytes
        file.live_bytes += change_bytes
        self.used_bytes += change_bytes

    def _mark_reclaimable(self, number: int, file: _File) -> None:
        if number not in self._reclaimable:
            self._reclaimable[number] = file
            file.reclaimable_since_ns = self._clock.monotonic_ns()

    # --- Returning space to the file system ---

    def reclaim(self, *, keeps_recent: bool = False) -> None:
        """Return the reclaimable space, except with ``keeps_recent`` what may still be reused."""
        due_ns = self._clock.monotonic_ns() - LOG_RECLAIM_DELAY_S * SECOND_NS

        def is_due(since_ns: int) -> bool:
            is_kept = keeps_recent and since_ns > due_ns
            return not is_kept or self.reclaimable_bytes() > self._headroom_bytes

        with self._io_lock:
            while self._spares and (
                len(self._spares) > LOG_SPARE_FILES_MAX or is_due(self._spares[0].released_ns)
            ):
                with self._lock:
                    spare = self._spares.pop(0)
                unlink_quietly(spare.path)
            with self._lock:
                files = list(self._reclaimable.items())
            for number, file in files:
                if is_due(file.reclaimable_since_ns):
                    self._shrink(number, file)

    def erase_unused(self) -> list[str]:
        """Reclaim all space, and overwrite the pages that stay allocated. Describe any failures."""
        failures = []
        if self.has_untracked_space:
            failures.append(
                f"startup found missing data or unknown files, and kept the unused space in {self.folder}"
            )
        with self._io_lock:
            self.reclaim()
            with self._lock:
                files = [(number, file) for number, file in self._files.items() if file.unpunched]
            for number, file in files:
                try:
                    if self._may_modify(number):
                        _write_zeros(self.path(number), file.unpunched)
                        file.unpunched = []
                    else:
                        failures.append(
                            f"{self.path(number)} has another hard link, or was replaced"
                        )
                except OSError as error:
                    failures.append(
                        f"cannot overwrite {self.path(number)}: {error.strerror or error}"
                    )
        return failures

    def _shrink(self, number: int, file: _File) -> None:
        """Punch out a file's dead pages, and truncate it if it is being written."""
        with self._lock:
            if self._reclaimable.pop(number, None) is None:
                return
            dead, file.dead = file.dead, []
            start, end = file.unwritten
        pages = [
            (-(-low // PAGE_BYTES) * PAGE_BYTES, high - high % PAGE_BYTES) for low, high in dead
        ]
        pages = [(low, high) for low, high in pages if low < high]
        try:
            if start < end and self.writer.trim(number) is not None:
                with self._lock:
                    file.unwritten = file.unwritten[0], 0
            if not pages:
                return
            if self._may_modify(number):
                self.descriptors.punch_holes(number, pages)
                return
        except OSError as error:
            _log.debug("cannot shrink %s: %s", self.path(number), error)
        with self._lock:
            if number in self._files and number != ADOPTED_FILE_NUMBER:
                # The pages stay allocated until the whole file is released.
                size = sum(high - low for low, high in pages)
                file.unpunched += pages
                file.live_bytes += size
                self.used_bytes += size

    def _may_modify(self, number: int) -> bool:
        """Return False if the file has another name, or its header shows that it is another file."""
        path = self.path(number)
        header = read_file_header(path)
        return path.stat().st_nlink <= 1 and (not header or header[1:3] == (self._log_id, number))


def _write_zeros(path: Path, ranges: Iterable[Range]) -> None:
    with path.open("r+b") as file:
        for start, end in ranges:
            file.seek(start)
            file.writelines(bytes(min(MIB, end - at)) for at in range(start, end, MIB))
        file.flush()
        portable.fdatasync(file.fileno())


def _preallocate_if_space_allows(handle: int, size_bytes: int) -> None:
    """Preallocate all of a file or nothing. A partial allocation would take the released reserve."""
    status, before_bytes = os.fstatvfs(handle), os.fstat(handle).st_size
    if status.f_bavail * status.f_frsize >= 2 * size_bytes:
        try:
            portable.preallocate(handle, size_bytes)
        except OSError:
            os.ftruncate(handle, before_bytes)


def unlink_quietly(path: Path) -> None:
    """Delete a file that is no longer needed. If that fails, the next startup tries again."""
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        _log.warning("cannot delete %s: %s", path, error.strerror or error)
