"""Create log files ahead of the writer, from spares if possible.

``usage`` accounts for their space, and ``reclaimer`` returns it. One background thread prepares the
next file and runs the reclaimer.
"""

import contextlib
import itertools
import logging
import os
import secrets
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from sprawl._native import ExtentWriter, LogFiles, encode_file_header
from sprawl.common.native_types import Extent
from sprawl.limits import (
    DISK_FULL_RETRY_S,
    LOG_OPEN_FILES_MAX,
    LOG_RECLAIM_DELAY_S,
)
from sprawl.log.store.files.active_list import read_active_list, write_active_list
from sprawl.log.store.files.layout import (
    ExtentKind,
    decode_new_extent,
    file_name,
    file_number,
    spare_name,
)
from sprawl.log.store.files.reclaimer import Reclaimer, unlink_quietly
from sprawl.log.store.files.usage import FileUsage
from sprawl.log.store.files.write_policy import WritePolicy
from sprawl.log.store.filesystem import NO_SPACE_ERRNOS, sync_folder
from sprawl.log.store.open_files import OpenFiles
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
        self.usage: Final = FileUsage(live_bytes, self.write_policy, clock)
        self.reclaimer: Final = Reclaimer(
            folder,
            self.usage,
            descriptors=self.descriptors,
            writer=self.writer,
            log_id=log_id,
            clock=clock,
        )
        self.open_files: Final = OpenFiles()
        expected = {*live_bytes, *(n for n in read_active_list(folder.parent) if n >= number_min)}
        existing = self.numbers()
        self.missing_numbers: Final = frozenset(expected.difference(existing))
        """The files that should have existed when the log was opened. Some may have been empty."""
        # A missing file that is put back must not replace a new one.
        self.first_new_number: Final = 1 + max(number_min, *expected, *existing, 0)
        """The files from this number on were created since the log was opened."""
        self._new_numbers: Final = itertools.count(self.first_new_number)
        self._log_id: Final = log_id
        self._file_bytes: Final = file_bytes
        self._is_volatile: Final = is_volatile
        self._clock: Final = clock
        self._requested_ns: int | None = None
        # The spares whose release is durable. Retention releases many at once, which share a sync.
        self._synced_spares = frozenset[Path]()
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

    def allocated_bytes(self) -> int:
        """Return the size of all files, without their holes."""
        return self.usage.allocated_bytes(map(decode_new_extent, self.writer.unstored()))

    def account(self, added: Iterable[Extent], removed: Iterable[Extent]) -> None:
        """Record a committed LMDB transaction, and release the files that it has left empty."""
        numbers = self.usage.account(added, removed)
        for number in numbers.full:
            self.open_files.discard(self.path(number))
        for number in numbers.empty:
            self.reclaimer.release_file(number)
        if numbers.changed and self._thread is None:
            self.reclaimer.reclaim()

    # --- Background thread ---

    def start(self) -> None:
        """Start to prepare files ahead of the writer, and to delay the return of released space."""
        if self._thread is None:
            write_active_list(self.folder.parent, self.usage.append_numbers)
            self._thread = self._threads.new_thread("sprawl-log-files", self._run)
            self._thread.start()

    def set_headroom(self, size_bytes: int) -> None:
        """Limit the reclaimable space to ``size_bytes``, plus what the log then shrinks by."""
        self.usage.set_headroom(size_bytes)
        if self.usage.free_headroom_bytes() < 0:
            self.writer.interrupt_wait()

    def close(self) -> None:
        """Stop the thread, return all reclaimable space and close the files."""
        self._stop.set()
        if self._thread is not None:
            self.writer.interrupt_wait()
            self._thread.join()
        self.reclaimer.reclaim()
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
            self.reclaimer.reclaim(keeps_recent=True)
            self._threads.wait_until_file_is_needed(self.writer, _RECLAIM_INTERVAL_S)

    # --- New files ---

    def prepare_append_file(self) -> Path | None:
        """Give the writer its next file, if it needs one. Return its path if it should be cached."""
        with self.reclaimer.io_lock:
            if not self.writer.needs_file:
                return None
            # The first file of a boot is never preallocated, because most logs are small.
            is_busy = bool(self.usage.append_numbers)
            spare = self.usage.take_spare(self._file_bytes) if is_busy else None
            is_direct = not self._is_volatile and self.write_policy.choose_direct_io()
            new = self.create_file(ExtentKind.APPEND, spare)
            try:
                has_room = self.usage.free_headroom_bytes() >= 2 * self._file_bytes
                size = self.publish_file(new, self._file_bytes if is_busy and has_room else 0)
                self.usage.queue_for_appends(new.number, size)
                self.open_files.add(self.path(new.number))
                if self._thread is not None:
                    write_active_list(self.folder.parent, self.usage.append_numbers.copy())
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
        number = next(self._new_numbers)
        self.usage.add_file(number)
        new = NewFile(self.folder / spare_name(number), number, secrets.randbits(64))
        try:
            if spare is not None:
                spare.rename(new.path)
                # Otherwise a power failure could leave the new header under a log file's name.
                if spare not in self._synced_spares:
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
        self.usage.remove_file(number)
        self.open_files.discard(self.path(number))
        for path in (self.folder / spare_name(number), self.path(number)):
            unlink_quietly(path)

    def _sync_folder(self) -> None:
        if not self._is_volatile:
            spares = self.usage.spare_paths()
            sync_folder(self.folder)
            self._synced_spares = spares


def _preallocate_if_space_allows(handle: int, size_bytes: int) -> None:
    """Preallocate all of a file or nothing. A partial allocation would take the released reserve."""
    status, before_bytes = os.fstatvfs(handle), os.fstat(handle).st_size
    if status.f_bavail * status.f_frsize >= 2 * size_bytes:
        try:
            portable.preallocate(handle, size_bytes)
        except OSError:
            os.ftruncate(handle, before_bytes)
