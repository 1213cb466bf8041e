"""What a node has to do in a second, as it reports it by gossip.

In: figures of a node. Out: ``Rates``, and its bytes. Invariants: all of it fits one datagram; the work of a slot
arrives within 0.3 % and 0.05 a second. Bytes, little-endian::

    0 u8 version = 1 · 1 f32 processor · 5 f32 appended · 9 f32 their bytes · 13 f32 delivered · 17 u16 n · 19 u16 m
    21 n times the work of a slot, then m times a peak: u24 = slot · 4096 + round(128 · log2(1 + 10 · work))

Later versions may add bytes at the end. Source: docs/design/leaders.md, "Balancing".
"""

import math
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from sprawl.cluster.load import SlotLoad
from sprawl.limits import HOLDERS_COUNT_MAX

_VERSION: Final = 1
_HEAD: Final = struct.Struct("<B4f2H")
_SLOT_BYTES: Final = 3
_CODES_COUNT: Final = 4_096
_CODES_PER_DOUBLING: Final = 128
_FIGURE_MAX: Final = 1e15


class Rates(NamedTuple):
    """``appended`` is what came to all slots that the node leads, ``slots`` the busiest of them; the processor is the machine's."""

    cpu_percent: float = 0.0
    appended_per_s: float = 0.0
    appended_bytes_per_s: float = 0.0
    delivered_per_s: float = 0.0
    slots: tuple[SlotLoad, ...] = ()


def encode_rates(rates: Rates) -> bytes:
    """The body of a report."""
    works = [_packed(told.slot, told.work) for told in rates.slots if told.work]
    peaks = [_packed(told.slot, told.peak) for told in rates.slots if told.peak]
    return b"".join([_HEAD.pack(_VERSION, *rates[:-1], len(works), len(peaks)), *works, *peaks])


# Each is looked at again and again until the next one comes.
@lru_cache(2 * HOLDERS_COUNT_MAX)
def decode_rates(body: bytes) -> Rates | None:
    """None for what is no report of this version."""
    if len(body) < _HEAD.size:
        return None
    version, *figures, works_count, peaks_count = _HEAD.unpack_from(body)
    peaks_at = _HEAD.size + works_count * _SLOT_BYTES
    end = peaks_at + peaks_count * _SLOT_BYTES
    if version != _VERSION or len(body) < end or not all(0 <= x <= _FIGURE_MAX for x in figures):
        return None
    works, peaks = dict(_unpacked(body[_HEAD.size : peaks_at])), dict(_unpacked(body[peaks_at:end]))
    slots = (SlotLoad(slot, works.get(slot, 0.0), peaks.get(slot, 0.0)) for slot in works | peaks)
    cpu_percent, appended, appended_bytes, delivered = (round(x, 1) for x in figures)
    return Rates(cpu_percent, appended, appended_bytes, delivered, tuple(slots))


def _packed(slot: int, work: float) -> bytes:
    code = round(_CODES_PER_DOUBLING * math.log2(1 + 10 * max(work, 0)))
    return (slot * _CODES_COUNT + min(code, _CODES_COUNT - 1)).to_bytes(_SLOT_BYTES, "little")


def _unpacked(data: bytes) -> Iterator[tuple[int, float]]:
    for at in range(0, len(data), _SLOT_BYTES):
        slot, code = divmod(int.from_bytes(data[at : at + _SLOT_BYTES], "little"), _CODES_COUNT)
        yield slot, round(2 ** (code / _CODES_PER_DOUBLING) - 1) / 10
