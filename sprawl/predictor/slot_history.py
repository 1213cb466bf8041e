"""The load history of a node's busiest slots: means per minute, and their maxima per quarter hour.

Steps without samples, or before a slot was tracked, are gaps. The serialized format is in
docs/design/formats.md.
"""

import heapq
import struct
import zlib
from array import array
from collections.abc import Mapping
from typing import Final

from sprawl.limits import (
    PREDICTOR_SLOT_MINUTES_COUNT,
    PREDICTOR_SLOT_QUARTERS_COUNT,
    PREDICTOR_SLOTS_MAX,
)

GAP: Final = -1.0
QUARTER_MINUTES: Final = 15

_MAGIC: Final = b"sprawl slots 1"
_CHECKSUM: Final = struct.Struct("<I")
_HEADER: Final = struct.Struct("<QII")


class SlotHistory:
    """Fixed-length series by slot, oldest first. The last quarter hour may be incomplete."""

    def __init__(self) -> None:
        self.newest_minute = 0
        self.minutes: dict[int, array[float]] = {}
        self.quarters: dict[int, array[float]] = {}

    def append(self, minute: int, rates: Mapping[int, float]) -> None:
        """Record a minute's mean load, and retain only the slots with the highest peaks."""
        self.advance(minute)
        for slot in heapq.nlargest(PREDICTOR_SLOTS_MAX, rates, key=rates.__getitem__):
            if slot not in self.minutes:
                self.minutes[slot] = _gaps(PREDICTOR_SLOT_MINUTES_COUNT)
                self.quarters[slot] = _gaps(PREDICTOR_SLOT_QUARTERS_COUNT)
        for slot, quarters in self.quarters.items():
            rate = self.minutes[slot][-1] = rates.get(slot, 0.0)
            quarters[-1] = max(quarters[-1], rate)
        if len(self.minutes) > PREDICTOR_SLOTS_MAX:
            for slot in sorted(self.minutes, key=self.peak, reverse=True)[PREDICTOR_SLOTS_MAX:]:
                del self.minutes[slot], self.quarters[slot]

    def advance(self, minute: int) -> None:
        """Append gaps up to ``minute``, or clear the history if the clock went back."""
        if minute < self.newest_minute:
            self.minutes, self.quarters = {}, {}
        for rows, step in ((self.minutes, 1), (self.quarters, QUARTER_MINUTES)):
            for series in rows.values():
                count = min(minute // step - self.newest_minute // step, len(series))
                series.extend(_gaps(count))
                del series[:count]
        self.newest_minute = minute

    def peak(self, slot: int) -> float:
        """Return a slot's highest load in the last 25 hours, which include any daily peak."""
        return max(self.quarters[slot][-25 * 60 // QUARTER_MINUTES :])

    def data(self) -> bytes:
        """Serialize the history."""
        count = PREDICTOR_SLOT_MINUTES_COUNT
        rows = (_gaps(count), *self.minutes.values(), *self.quarters.values())
        body = _HEADER.pack(self.newest_minute, count, len(self.minutes))
        body += array("I", self.minutes).tobytes() + b"".join(row.tobytes() for row in rows)
        return _MAGIC + _CHECKSUM.pack(zlib.crc32(body)) + body

    def restore(self, data: bytes) -> None:
        """Load serialized history. Raises ValueError if it is invalid."""
        start = len(_MAGIC) + _CHECKSUM.size
        body = data[start:]
        if data[:start] != _MAGIC + _CHECKSUM.pack(zlib.crc32(body)):
            raise ValueError("slot history file is corrupt or truncated")
        self.newest_minute, count, slots_count = _HEADER.unpack_from(body)
        at = _HEADER.size + 4 * slots_count
        slots, values = array("I", body[_HEADER.size : at]), array("f", body[at:])
        end = (1 + slots_count) * count
        self.minutes = _split_rows(slots, values[count:end], PREDICTOR_SLOT_MINUTES_COUNT)
        self.quarters = _split_rows(slots, values[end:], PREDICTOR_SLOT_QUARTERS_COUNT)
        if len(values) == end:
            self._derive_quarters()

    def _derive_quarters(self) -> None:
        """Fill in the quarter hours, which are optional in the file, from the minutes."""
        newest = self.newest_minute
        for slot, quarters in self.quarters.items():
            for age, rate in enumerate(reversed(self.minutes[slot])):
                at = (newest - age) // QUARTER_MINUTES - newest // QUARTER_MINUTES - 1
                quarters[at] = max(quarters[at], rate)


def _gaps(count: int) -> array[float]:
    return array("f", [GAP]) * count


def _split_rows(slots: array[int], values: array[float], length: int) -> dict[int, array[float]]:
    """Divide ``values`` evenly among ``slots``, and pad each series to ``length`` with gaps."""
    count = len(values) // max(len(slots), 1)
    return {
        slot: (_gaps(length) + values[at * count : (at + 1) * count])[-length:]
        for at, slot in enumerate(slots)
    }
