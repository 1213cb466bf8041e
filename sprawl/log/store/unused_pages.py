"""Overwrite the parts of LMDB's data file that still have deleted values.

LMDB copies a page to change it, and leaves the old version on its free list. The unused middle or
end of a page can have deleted values too, because LMDB reuses its page buffers without clearing
them. ``datafile`` describes the layout.

Only bytes that the current transaction does not use are written, so a crash loses nothing.
"""

import os
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from sprawl.log.store.datafile import DataFile, InvalidDataFile
from sprawl.log.store.environment import DATA_NAME, Environment

_STEP_PAGES: Final = 4_096
# Each of these steps reads the whole free list.
_FREE_STEPS_MAX: Final = 64
_WRITE_BYTES_MAX: Final = 1 << 20

type _Ranges = Iterator[tuple[int, int]]


class UnusedPageEraser:
    """Erases a data file in steps, between which other transactions may run.

    The pages in use come first and in key order, because a transaction can move or free them.
    """

    def __init__(self, environment: Environment) -> None:
        self.is_done = False
        self.error = ""
        """Describes the corruption that has ended the work early."""
        self._environment: Final = environment
        self._next_ranges: Callable[[DataFile], _Ranges] | None = None
        # The next key of each unfinished database.
        self._next_keys: Final = {name.encode(): b"" for name in environment.databases}
        self._next_page = 0

    def step(self) -> None:
        """Erase the next pages. Call on the writer thread. After DiskFull, start over."""
        environment, path = self._environment, self._environment.path / DATA_NAME
        if self._next_ranges is None:
            # This frees the page buffers, so that later transactions write no deleted value.
            environment.reopen()
            self._next_ranges = self._in_internal_trees
        # The write transaction stays empty. It keeps the file from changing.
        with environment.writing("erasing unused pages"), path.open("r+b", buffering=0) as file:
            # An earlier read can still use free pages.
            environment.wait_for_active_reads()
            try:
                for start, end in self._next_ranges(DataFile(file.fileno())):
                    _write_zeros(file.fileno(), start, end)
            except InvalidDataFile as error:
                self.is_done, self.error = True, f"cannot erase the unused pages of {path}: {error}"
            os.fsync(file.fileno())

    def _in_internal_trees(self, data: DataFile) -> _Ranges:
        for tree in (data.meta.free_tree, data.meta.main_tree):
            for number, _ in data.pages(tree):
                yield from data.unused_ranges(number)
        self._next_ranges = self._in_databases

    def _in_databases(self, data: DataFile) -> _Ranges:
        name, key = self._next_keys.popitem()
        pages = data.pages(data.database(name), key)
        for number, _ in islice(pages, _STEP_PAGES):
            yield from data.unused_ranges(number)
        if (following := next(pages, None)) is not None:
            self._next_keys[name] = following[1]
        if not self._next_keys:
            self._next_ranges = self._in_free_pages

    def _in_free_pages(self, data: DataFile) -> _Ranges:
        size, count = data.meta.page_bytes, max(_STEP_PAGES, data.pages_count // _FREE_STEPS_MAX)
        pages = range(self._next_page, min(self._next_page + count, data.pages_count))
        for number in data.free_pages():
            if number in pages:
                yield number * size, (number + 1) * size
        # An aborted transaction can have written these.
        yield max(pages.start, data.meta.last_page + 1) * size, pages.stop * size
        self._next_page, self.is_done = pages.stop, pages.stop == data.pages_count


def _write_zeros(handle: int, start: int, end: int) -> None:
    """Zero a byte range. Parts that are already zero are not written, so holes stay unallocated."""
    while start < end and (found := os.pread(handle, min(end - start, _WRITE_BYTES_MAX), start)):
        zeros = bytes(len(found))
        start += len(found) if found == zeros else os.pwrite(handle, zeros, start)
