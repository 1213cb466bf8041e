"""Small values that several rooms speak of.

In: nothing. Out: functions over plain values. Invariant: nothing here reads a clock, a file or
randomness; the caller gives the bytes.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final, Literal, NamedTuple, get_args

from sprawl.limits import SLOTS_COUNT

Level = Literal["memory", "disk", "quorum", "quorum-disk"]
"""Durability of a publish, weakest first."""

LEVELS: Final[tuple[Level, ...]] = get_args(Level)

HOME_SLOT: Final = 0
"""Its leader, the home, does what is about no single slot."""

IN_SLOTS_KEY: Final = b"u\0\0"
"""Key of the record of ``$sys.subscriptions``, in that slot, behind which all others lie in their slots."""

IN_PARTS_KEY: Final = b"v\0\0"
"""The same of the record from which on subscriptions have their progress with their partitions."""

SHORT_ID_CHARS: Final = 8
_STARTS_COUNT_MAX: Final = 1_000_000


def node_id_of(random_bytes: bytes) -> str:
    """A node id (the text of a version 4 UUID) made of 16 random bytes."""
    assert len(random_bytes) == 16, "a UUID has 16 bytes"
    marked = bytearray(random_bytes)
    marked[6] = marked[6] & 0x0F | 0x40
    marked[8] = marked[8] & 0x3F | 0x80
    digits = marked.hex()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def first_start(now_ns: int) -> int:
    """The number of a new data directory's first start; those that follow count on from it.

    No directory that the same node had before has it, and no other one but of the same millisecond. ``start_of`` gives what people are told.
    """
    return now_ns // 1_000_000 * _STARTS_COUNT_MAX + 1


def first_start_after(number: int) -> int:
    """The lowest first start of a directory that is later than the one of this start."""
    return (number // _STARTS_COUNT_MAX + 1) * _STARTS_COUNT_MAX + 1


def is_of_one_directory(number: int, other: int) -> bool:
    """Whether two starts are of the same data directory."""
    return number // _STARTS_COUNT_MAX == other // _STARTS_COUNT_MAX


Slots = int
"""A set of slots, a bit each."""

ALL_SLOTS: Final[Slots] = (1 << SLOTS_COUNT) - 1


def slots_of(slots: Iterable[int]) -> Slots:
    """These as a set."""
    bits = bytearray(SLOTS_COUNT // 8)
    for slot in slots:
        bits[slot >> 3] |= 1 << (slot & 7)
    return int.from_bytes(bits, "little")


def slot_bits(slots: Slots) -> bytes:
    """A set as it is stored and sent."""
    return slots.to_bytes(SLOTS_COUNT // 8, "little")


class Share(NamedTuple):
    """The slots of which a holder has every message, a bit each, by the table of an epoch; whether it may shed the others."""

    table_epoch: int
    slots: int
    may_shed: bool


class Absence(IntEnum):
    """Why a node does not give what another one has shed; the numbers are on the wire."""

    LACKING = 0
    """It has shed that, too, or never had it."""
    GONE = 1
    """It has given that up."""
    MOVED = 2
    """The cloud has it."""


def start_of(number: int) -> int:
    """Which start of its data directory that is, from 1."""
    return number % _STARTS_COUNT_MAX


def short_id(node_id: str) -> str:
    """The first 8 characters, as log lines and people name a node."""
    return node_id[:SHORT_ID_CHARS]
