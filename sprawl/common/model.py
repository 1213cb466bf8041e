"""Basic types and pure functions shared by several subsystems."""

import math
from collections.abc import Iterable
from enum import IntEnum
from itertools import compress
from typing import Final

from sprawl.limits import SLOTS_COUNT

COORDINATOR_SLOT: Final = 0
"""The leader of this slot is the coordinator, which runs cluster-wide tasks."""

REDRIVE_TOPIC_PREFIX: Final = "~redrive."
"""The start of the names of a subscription's two private topics."""
REDRIVE_CHECKPOINTS_SUFFIX: Final = ".state"
STEPS_TOPIC_SUFFIX: Final = ".steps"
"""The end of the name of the private topic that has a subscription's redrive checkpoints."""

TENANT_PROBLEMS: Final = frozenset(
    {
        "client_certificate_expiring",
        "credential_expiring",
        "passwords_differ",
        "quota_nearly_reached",
        "quota_unmeasurable",
    }
)
"""The health problems that affect one user or team. They do not make the cluster unhealthy."""

CLOUD_TIER_OFF: Final = "its cloud tier is off, start it with SPRAWL_STORAGE_CLOUD_ENABLED=true"
"""The bucket status of a node without a cloud tier. Peers of all releases send this exact text."""

PEER_OFFLINE: Final = "it is offline; start it, or remove it if lost"
"""The bucket status of a node that does not respond."""

SHORT_ID_CHARS: Final = 8
_STARTS_COUNT_MAX: Final = 1_000_000


def node_id_of(random_bytes: bytes) -> str:
    """Format 16 random bytes as a node ID, which is a version 4 UUID."""
    assert len(random_bytes) == 16, "a UUID has 16 bytes"
    marked = bytearray(random_bytes)
    marked[6] = marked[6] & 0x0F | 0x40
    marked[8] = marked[8] & 0x3F | 0x80
    digits = marked.hex()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def first_start(now_ns: int) -> int:
    """Return the initial start number for a new data directory; each restart increments it.

    A start number identifies one boot of a node. It encodes the creation time, so it is unique
    unless two directories are created in the same millisecond. ``start_of`` extracts the start
    count shown to users.
    """
    return now_ns // 1_000_000 * _STARTS_COUNT_MAX + 1


def first_start_after(number: int) -> int:
    """Return the lowest boot number for a data directory newer than that of boot ``number``."""
    return (number // _STARTS_COUNT_MAX + 1) * _STARTS_COUNT_MAX + 1


def is_same_directory(number: int, other: int) -> bool:
    """Return True if two boot numbers (see ``first_start``) belong to the same data directory."""
    return number // _STARTS_COUNT_MAX == other // _STARTS_COUNT_MAX


Slots = int
"""A bitmap with one bit per slot."""

ALL_SLOTS: Final[Slots] = (1 << SLOTS_COUNT) - 1
_BINARY_DIGITS: Final = bytes.maketrans(b"01", b"\0\1")


def slots_of(slots: Iterable[int]) -> Slots:
    """Convert slot numbers to a bitmap."""
    bits = bytearray(SLOTS_COUNT // 8)
    for slot in slots:
        bits[slot >> 3] |= 1 << (slot & 7)
    return int.from_bytes(bits, "little")


def slot_numbers(slots: Slots) -> list[int]:
    """Convert a bitmap to slot numbers, in ascending order."""
    flags = f"{slots:b}".encode().translate(_BINARY_DIGITS)
    return list(compress(range(SLOTS_COUNT), flags[::-1]))


def slot_bits(slots: Slots) -> bytes:
    """Serialize a slot bitmap for storage or transmission."""
    return slots.to_bytes(SLOTS_COUNT // 8, "little")


class Absence(IntEnum):
    """Why a peer cannot serve a fetch of pruned data. The values are part of the wire format."""

    LACKING = 0
    """The peer also pruned the data, or never had it."""
    GONE = 1
    """The peer has deleted the data permanently."""
    MOVED = 2
    """The data was moved to the cloud tier."""


def start_of(number: int) -> int:
    """Return how many times the data directory had been started at boot ``number``, from 1."""
    return number % _STARTS_COUNT_MAX


def short_id(node_id: str) -> str:
    """Return the abbreviated node ID used in logs and other output."""
    return node_id[:SHORT_ID_CHARS]


def merge_ranges(
    ranges: Iterable[tuple[int, int]], length_max: float = math.inf
) -> list[tuple[int, int]]:
    """Sort ``(start, end)`` ranges, and merge those that touch or overlap, up to ``length_max``."""
    merged: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1] and end - merged[-1][0] <= length_max:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged
