"""Compare the offset ranges of an earlier backup with a leader's log. Runs on pool threads."""

import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from sprawl._native import RangeChecksums, StartOffsets
from sprawl.backup.protocol import COMPARED_RANGES_MAX, RangeSummary
from sprawl.errors import InvalidRequest, LogDamaged
from sprawl.log.index.windows import Window, reporting_index_corruption
from sprawl.log.tier import DiskTier
from sprawl.util.decoding import prepared

# Rewrites wait during a step.
_STEP_S: Final = 0.5


class RangeComparison:
    """Scans the indexes of ``windows``. Call ``offer`` with all ranges before ``advance``.

    A batch that cannot be examined causes a mismatch, so its partition is exported in full.
    """

    def __init__(self, disk: DiskTier, windows: Sequence[Window]) -> None:
        self.ranges: Final[list[RangeSummary]] = []
        self._disk: Final = disk
        self._remaining: Final = deque(windows)
        self._checksums: RangeChecksums | None = None
        self._starts = StartOffsets.from_dict({})

    def offer(self, encoded: bytes) -> None:
        """Add a page of ranges. Raises InvalidRequest."""
        try:
            page = msgspec.msgpack.decode(encoded, type=prepared(list[RangeSummary]))
        except ValueError as error:
            raise InvalidRequest(f"invalid ranges: {error}", code="invalid_member") from error
        if len(self.ranges) + len(page) > COMPARED_RANGES_MAX:
            detail = f"a backup can offer at most {COMPARED_RANGES_MAX} ranges"
            raise InvalidRequest(detail, code="invalid_member")
        self.ranges.extend(page)

    def advance(self) -> list[bool] | None:
        """Scan the next windows. After the last one, return whether each range matches.

        Raises IndexCorrupted.
        """
        if self._checksums is None:
            self._checksums = RangeChecksums(self.ranges)
            self._starts = StartOffsets.from_dict({r.partition_id: r.first for r in self.ranges})
        deadline_s = time.monotonic() + _STEP_S
        while self._remaining:
            self._add_window(self._remaining.popleft(), self._checksums)
            if time.monotonic() >= deadline_s:
                return None
        return [self._checksums.get(*one.partition_id) == one.checksum for one in self.ranges]

    def _add_window(self, window: Window, checksums: RangeChecksums) -> None:
        with reporting_index_corruption(window):
            spanning = [
                (window.first_lsn + lsn, length)
                for value in self._disk.windows.partition_values(window)
                for lsn, length in checksums.add_index(value)
            ]
        # The backup has a shortened copy of a batch that spans the start offset.
        for entry in self._disk.store.payloads.read_entries(spanning) if spanning else ():
            if isinstance(entry, bytes):
                with suppress(LogDamaged):
                    checksums.add_entries(self._starts.filter(entry))
