"""Account for the space of the log files. No I/O.

*Reclaimable* space is allocated but holds no stored extent: spares, released extents, and the end of
the file being written.
"""

import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from sprawl.common.native_types import Extent
from sprawl.limits import (
    LOG_RECLAIM_DELAY_S,
    LOG_SPARE_FILES_MAX,
)
from sprawl.log.store.files.extent_map import add_file_range
from sprawl.log.store.files.layout import (
    PAGE_BYTES,
)
from sprawl.log.store.files.write_policy import WritePolicy
from sprawl.log.store.payloads import Range
from sprawl.system.clock import SECOND_NS, Clock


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


class Spare(NamedTuple):
    """A released file that waits to be recycled."""

    path: Path
    size_bytes: int
    released_ns: int


class Accounted(NamedTuple):
    """The numbers of the files that a transaction has changed."""

    changed: set[int]
    full: list[int]
    """The files that the writer has left."""
    empty: list[int]
    """The files that have no extents left, and must be released."""


class FileUsage:
    """The use of each file's space, starting with ``live_bytes`` by number. Thread-safe."""

    def __init__(
        self, live_bytes: Mapping[int, int], write_policy: WritePolicy, clock: Clock
    ) -> None:
        self.release_count = 0
        """Increases after extents have left LMDB, and before their space is reused."""
        self.used_bytes = sum(live_bytes.values())
        """The space that cannot be returned to the file system."""
        self.append_numbers: Final[list[int]] = []
        """The file being written, and the one that is prepared to follow it."""
        self._write_policy: Final = write_policy
        self._clock: Final = clock
        self._lock: Final = threading.Lock()
        self._files: Final = {number: _File(size, size) for number, size in live_bytes.items()}
        self._reclaimable: Final[dict[int, _File]] = {}
        self._spares: Final[list[Spare]] = []
        self._allocated_bytes_max = 0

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

    def allocated_bytes(self, unstored: Iterable[Extent]) -> int:
        """Return the size of all files without their holes, given the extents not yet in LMDB."""
        grown_bytes = 0
        for extent in unstored:
            if (file := self._files.get(extent.file_number)) is not None:
                grown_bytes += max(0, extent.end_offset - max(extent.offset, file.unwritten[1]))
        return self.used_bytes + self.reclaimable_bytes() + grown_bytes

    def set_headroom(self, size_bytes: int) -> None:
        """Limit the reclaimable space to ``size_bytes``, plus what the log then shrinks by."""
        self._allocated_bytes_max = self.used_bytes + size_bytes

    def free_headroom_bytes(self) -> int:
        """Return how much more space may become reclaimable. It is negative above the limit."""
        return max(0, self._allocated_bytes_max - self.used_bytes) - self.reclaimable_bytes()

    # --- Files and extents ---

    def add_file(self, number: int) -> None:
        """Add a file that is being created."""
        with self._lock:
            self._files[number] = _File(is_open=True)

    def queue_for_appends(self, number: int, size_bytes: int) -> None:
        """Record that a new file is the writer's next one."""
        with self._lock:
            file = self._files[number]
            self._mark_reclaimable(number, file)
            file.unwritten = PAGE_BYTES, size_bytes
            self.append_numbers.append(number)

    def remove_file(self, number: int) -> None:
        """Remove a new file that has no stored extents."""
        with self._lock:
            self._files.pop(number, None)
            self._reclaimable.pop(number, None)
            if number in self.append_numbers:
                self.append_numbers.remove(number)

    def account(self, added: Iterable[Extent], removed: Iterable[Extent]) -> Accounted:
        """Record a committed LMDB transaction."""
        changed: set[int] = set()
        full: list[int] = []
        with self._lock:
            for extent in added:
                if extent.file_bytes:
                    full += self._add(extent)
            for extent in removed:
                if extent.file_bytes and (file := self._files.get(extent.file_number)) is not None:
                    self._resize(file, -extent.file_bytes)
                    self._mark_reclaimable(extent.file_number, file)
                    add_file_range(file.dead, extent)
                    changed.add(extent.file_number)
                    self.release_count += 1
            changed.update(full)
            empty = [
                number
                for number in changed
                if not (file := self._files[number]).is_open and file.extent_bytes <= 0
            ]
            for number in empty:
                self.used_bytes -= self._files.pop(number).live_bytes
                self._reclaimable.pop(number, None)
        return Accounted(changed, full, empty)

    def add_dead_ranges(self, number: int, ranges: Iterable[Range]) -> None:
        """Mark file offsets that an earlier boot did not reclaim. They are due at once."""
        with self._lock:
            if (file := self._files.get(number)) is not None:
                self._reclaimable[number] = file
                file.dead += ranges
                file.reclaimable_since_ns = -LOG_RECLAIM_DELAY_S * SECOND_NS

    def _add(self, extent: Extent) -> list[int]:
        """Count a stored extent. Return the earlier files that the writer has therefore left."""
        file = self._files.setdefault(extent.file_number, _File())
        self._resize(file, extent.file_bytes)
        if extent.file_number not in self.append_numbers:
            file.is_open = False
            return []
        self._write_policy.record_append(extent.file_bytes)
        file.unwritten = max(file.unwritten[0], extent.end_offset), file.unwritten[1]
        left = self.append_numbers[: self.append_numbers.index(extent.file_number)]
        del self.append_numbers[: len(left)]
        for number in left:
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

    # --- Reclaimable space ---

    def add_spare(self, path: Path, size_bytes: int) -> None:
        """Add a file that has just been released."""
        with self._lock:
            self._spares.append(Spare(path, size_bytes, self._clock.monotonic_ns()))

    def spare_paths(self) -> frozenset[Path]:
        """Return the paths of the spares."""
        with self._lock:
            return frozenset(spare.path for spare in self._spares)

    def take_spare(self, file_bytes: int) -> Path | None:
        """Take the newest spare of a useful size, which is the most likely to be cached."""
        with self._lock:
            for spare in reversed(self._spares):
                if file_bytes // 2 <= spare.size_bytes <= 2 * file_bytes:
                    self._spares.remove(spare)
                    return spare.path
        return None

    def take_due_spare(self, is_due: Callable[[int], bool]) -> Path | None:
        """Take the oldest spare if there are too many, or if ``is_due`` accepts its release time."""
        if self._spares and (
            len(self._spares) > LOG_SPARE_FILES_MAX or is_due(self._spares[0].released_ns)
        ):
            with self._lock:
                return self._spares.pop(0).path
        return None

    def reclaimable_since_ns(self) -> dict[int, int]:
        """Return the files that have reclaimable space, and since when."""
        with self._lock:
            return {number: file.reclaimable_since_ns for number, file in self._reclaimable.items()}

    def take_dead_ranges(self, number: int) -> tuple[list[Range], Range]:
        """Return a file's released ranges, which the caller must reclaim, and its unwritten range."""
        with self._lock:
            if (file := self._reclaimable.pop(number, None)) is None:
                return [], (0, 0)
            dead, file.dead = file.dead, []
            return dead, file.unwritten

    def record_trim(self, number: int) -> None:
        """Record that a file was truncated after its last extent."""
        with self._lock:
            if (file := self._files.get(number)) is not None:
                file.unwritten = file.unwritten[0], 0

    def add_unpunched(self, number: int, pages: list[Range]) -> None:
        """Count dead pages as used until the whole file is released."""
        size = sum(high - low for low, high in pages)
        with self._lock:
            if (file := self._files.get(number)) is not None:
                file.unpunched += pages
                file.live_bytes += size
                self.used_bytes += size

    def unpunched(self) -> dict[int, list[Range]]:
        """Return the dead pages that still have their data. Clear a list after erasing its pages."""
        with self._lock:
            return {
                number: file.unpunched for number, file in self._files.items() if file.unpunched
            }
