"""Load history in preallocated ring buffers, with NaN for gaps.

It covers one hour at 1 s resolution, 22 days at 1 min and 90 days at 15 min. A coarse step has a
value only if at least half of its finer steps do. If the clock steps backward, later samples are
discarded. This module does no I/O.

Serialized format, little-endian::

    "sprawl samples 1"
    u32 CRC32 of the remaining bytes
    per resolution:
        u64 newest step number
        u32 step count
        f32 values of the first five resources, grouped by resource, oldest first
    per further resource and resolution:
        f32 values, oldest first

A reader ignores the resources that it does not know, and has gaps for those that the file lacks.
"""

import io
import math
import struct
import zlib
from array import array
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

from sprawl.limits import (
    PREDICTOR_MINUTES_COUNT,
    PREDICTOR_QUARTERS_COUNT,
    PREDICTOR_SECONDS_COUNT,
)
from sprawl.predictor.resources import RESOURCES

SECOND: Final = 1
MINUTE: Final = 60
QUARTER: Final = 900
"""The resolutions, in seconds."""

_SAMPLE_COUNT_BY_STEP_S: Final = {
    SECOND: PREDICTOR_SECONDS_COUNT,
    MINUTE: PREDICTOR_MINUTES_COUNT,
    QUARTER: PREDICTOR_QUARTERS_COUNT,
}
_MAGIC: Final = b"sprawl samples 1"
_CHECKSUM: Final = struct.Struct("<I")
_HEADER: Final = struct.Struct("<QI")
_BASE_RESOURCES_COUNT: Final = 5
_GAP: Final = math.nan


class Samples:
    """The load history of every resource, at several time resolutions."""

    def __init__(self) -> None:
        self._rings = {step_s: _Ring(count) for step_s, count in _SAMPLE_COUNT_BY_STEP_S.items()}

    def add(self, now_s: int, values: Mapping[str, float]) -> bool:
        """Record or overwrite one second's sample. Return True if it starts a new minute."""
        seconds = self._rings[SECOND]
        before = seconds.newest
        seconds.put(now_s, [values[name] for name in RESOURCES])
        if before is None:
            return False
        for fine, coarse in pairwise(_SAMPLE_COUNT_BY_STEP_S):
            if now_s // coarse > before // coarse:
                self._downsample(fine, coarse, before // coarse)
        return now_s // MINUTE > before // MINUTE

    def newest(self) -> Mapping[str, float] | None:
        """Return the latest sample, or None if there is none."""
        ring = self._rings[SECOND]
        if ring.newest is None:
            return None
        return dict(zip(RESOURCES, ring.at(ring.newest), strict=True))

    def series(
        self, resource: str, step_s: int, now_s: int, count: int | None = None
    ) -> array[float]:
        """Return the last ``count`` (default: all) full steps before ``now_s``, oldest first."""
        ring = self._rings[step_s]
        wanted = ring.count if count is None else min(count, ring.count)
        end = now_s // step_s
        return ring.read(tuple(RESOURCES).index(resource), end - wanted, end)

    def data(self) -> bytes:
        """Serialize the history."""
        parts = []
        for ring in self._rings.values():
            parts.append(_HEADER.pack(ring.newest or 0, ring.count))
            parts += map(ring.column_bytes, range(_BASE_RESOURCES_COUNT))
        for column in range(_BASE_RESOURCES_COUNT, len(RESOURCES)):
            parts += (ring.column_bytes(column) for ring in self._rings.values())
        body = b"".join(parts)
        return _MAGIC + _CHECKSUM.pack(zlib.crc32(body)) + body

    def restore(self, data: bytes) -> None:
        """Load serialized history, preserving newer samples from the last minute.

        Raises ValueError if the data is invalid.
        """
        start = len(_MAGIC) + _CHECKSUM.size
        body = memoryview(data)[start:]
        if data[:start] != _MAGIC + _CHECKSUM.pack(zlib.crc32(body)):
            raise ValueError("samples file is corrupt or truncated")
        seconds = self._rings[SECOND]
        since = 0 if seconds.newest is None else seconds.newest
        recent = [(number, seconds.at(number)) for number in range(since - MINUTE, since + 1)]
        file, saved = io.BytesIO(body), []
        for ring in self._rings.values():
            newest, count = _HEADER.unpack(file.read(_HEADER.size))
            if count > ring.count:
                raise ValueError(f"samples file has {count} steps, expected at most {ring.count}")
            columns = [array("f", file.read(4 * count)) for _ in range(_BASE_RESOURCES_COUNT)]
            saved.append((ring, newest, count, columns))
        for _ in range(_BASE_RESOURCES_COUNT, len(RESOURCES)):
            for _, _, count, columns in saved:
                columns.append(array("f", file.read(4 * count)))
        gap = array("f", [_GAP])
        for ring, newest, _, columns in saved:
            if newest:
                ring.fill(newest, [gap * (ring.count - len(one)) + one for one in columns])
        for number, values in recent:
            if number > (seconds.newest or 0) and not math.isnan(values[0]):
                seconds.put(number, values)

    def _downsample(self, fine: int, coarse: int, number: int) -> None:
        """Store each resource's mean over one coarse step, if at least half was measured.

        ``fine`` and ``coarse`` are step lengths in seconds, and ``number`` is the coarse step's
        index.
        """
        count = coarse // fine
        source = self._rings[fine]
        means = []
        for column in range(len(RESOURCES)):
            known = [v for v in source.read(column, number * count, (number + 1) * count) if v == v]  # noqa: PLR0124 # NaN
            means.append(math.fsum(known) / len(known) if 2 * len(known) >= count else _GAP)
        if not math.isnan(means[0]):
            self._rings[coarse].put(number, means)


class _Ring:
    """The last ``count`` steps of every resource, indexed by step number since the epoch."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.newest: int | None = None
        self._columns = [array("f", [_GAP]) * count for _ in RESOURCES]

    def put(self, number: int, values: Sequence[float]) -> None:
        """Write one step. Skipped steps and any later steps become gaps."""
        if self.newest is not None:
            first, last = (
                (self.newest + 1, number) if number > self.newest else (number + 1, self.newest + 1)
            )
            for gap in range(max(first, last - self.count), last):
                for column in self._columns:
                    column[gap % self.count] = _GAP
        self.newest = number
        for column, value in zip(self._columns, values, strict=True):
            column[number % self.count] = value

    def at(self, number: int) -> list[float]:
        """Return the value of every resource at one step."""
        return [column[number % self.count] for column in self._columns]

    def read(self, column: int, start: int, end: int) -> array[float]:
        """Return steps ``[start, end)`` of one resource, with gaps for steps outside the ring."""
        newest = -1 if self.newest is None else self.newest
        low = max(start, newest + 1 - self.count, 0)
        high = max(min(end, newest + 1), low)
        if low >= high:
            return array("f", [_GAP]) * (end - start)
        stored, first, last = self._columns[column], low % self.count, high % self.count
        found = stored[first:last] if first < last else stored[first:] + stored[:last]
        gap = array("f", [_GAP])
        return gap * (low - start) + found + gap * (end - high)

    def column_bytes(self, column: int) -> bytes:
        """Serialize all steps of one resource, oldest first."""
        end = (self.newest or 0) + 1
        return self.read(column, end - self.count, end).tobytes()

    def fill(self, newest: int, columns: Sequence[array[float]]) -> None:
        """Replace the contents. Each column has ``count`` steps, oldest first."""
        self.newest = newest
        rotation = (newest + 1) % self.count
        self._columns = [
            column[-rotation:] + column[:-rotation] if rotation else column for column in columns
        ]
