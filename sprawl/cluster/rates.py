"""Encode the per-second load that each node gossips for leader balancing.

Each slot's work is accurate to 0.3% and 0.05 per second. The layout,
with byte offsets, is little-endian::

    0 u8 version = 1 · 1 f32 CPU · 5 f32 appended messages · 9 f32 appended bytes
    13 f32 delivered messages · 17 u16 n · 19 u16 m
    21 n slot rates, then m slot peaks: u24 = slot · 4096 + round(128 · log2(1 + 10 · work))
    then, optionally, u8 utilization in percent

Later versions may add bytes at the end.
"""

import math
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from sprawl.cluster.load import SlotLoad
from sprawl.limits import MEMBERS_COUNT_MAX

_VERSION: Final = 1
_HEADER: Final = struct.Struct("<B4f2H")
_SLOT_BYTES: Final = 3
_CODES_COUNT: Final = 4_096
_CODES_PER_DOUBLING: Final = 128
_VALUE_MAX: Final = 1e15


class Rates(NamedTuple):
    """A node's message and byte rates, the load of its busiest slots, and its CPU use.

    ``cpu_percent`` is the machine's.
    """

    cpu_percent: float = 0.0
    appended_per_s: float = 0.0
    appended_bytes_per_s: float = 0.0
    delivered_per_s: float = 0.0
    slots: tuple[SlotLoad, ...] = ()
    utilization_percent: int | None = None


def encode_rates(rates: Rates) -> bytes:
    """Encode rates as the body of a gossip report."""
    works = [_pack_slot_rate(entry.slot, entry.work) for entry in rates.slots if entry.work]
    peaks = [_pack_slot_rate(entry.slot, entry.peak) for entry in rates.slots if entry.peak]
    header = _HEADER.pack(_VERSION, *rates[:4], len(works), len(peaks))
    utilization = [] if rates.utilization_percent is None else [rates.utilization_percent]
    return b"".join([header, *works, *peaks, bytes(utilization)])


# The same report is read repeatedly until the next one arrives.
@lru_cache(MEMBERS_COUNT_MAX)
def decode_rates(body: bytes) -> Rates | None:
    """Decode a gossip report. Return None if it is invalid or has another version."""
    if len(body) < _HEADER.size:
        return None
    version, *totals, works_count, peaks_count = _HEADER.unpack_from(body)
    peaks_at = _HEADER.size + works_count * _SLOT_BYTES
    end = peaks_at + peaks_count * _SLOT_BYTES
    if version != _VERSION or len(body) < end or not all(0 <= x <= _VALUE_MAX for x in totals):
        return None
    works, peaks = (
        dict(_unpack_slot_rates(body[_HEADER.size : peaks_at])),
        dict(_unpack_slot_rates(body[peaks_at:end])),
    )
    slots = (SlotLoad(slot, works.get(slot, 0.0), peaks.get(slot, 0.0)) for slot in works | peaks)
    cpu_percent, appended, appended_bytes, delivered = (round(x, 1) for x in totals)
    utilization = min(body[end], 100) if len(body) > end else None
    return Rates(cpu_percent, appended, appended_bytes, delivered, tuple(slots), utilization)


def _pack_slot_rate(slot: int, work: float) -> bytes:
    code = round(_CODES_PER_DOUBLING * math.log2(1 + 10 * max(work, 0)))
    return (slot * _CODES_COUNT + min(code, _CODES_COUNT - 1)).to_bytes(_SLOT_BYTES, "little")


def _unpack_slot_rates(data: bytes) -> Iterator[tuple[int, float]]:
    for at in range(0, len(data), _SLOT_BYTES):
        slot, code = divmod(int.from_bytes(data[at : at + _SLOT_BYTES], "little"), _CODES_COUNT)
        yield slot, round(2 ** (code / _CODES_PER_DOUBLING) - 1) / 10
