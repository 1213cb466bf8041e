"""Encodes and decodes position reports, leadership-transfer requests and snapshot notices.

The native log handles all other replication messages. docs/design/protocols.md has the layouts.
"""

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from sprawl.limits import NODE_ID_BYTES_MAX, SLOTS_COUNT

# Every message starts with a version byte, a type byte and two zero bytes.
FETCH_HEADER: Final = b"\1\2\0\0"
ACK_HEADER: Final = b"\1\3\0\0"
_POSITIONS_HEADER: Final = b"\1\4\0\0"
_TRANSFER_HEADER: Final = b"\1\x0a\0\0"
SNAPSHOT_NOTICE_HEADER: Final = b"\1\x10\0\0"
_KNOWN_TYPES: Final = frozenset({1, 2, 3, 4, 5, 10, 12, 13, 14, 15, 16, 28, 29, 40, 41})

_SNAPSHOT_NOTICE_ENTRY_LAYOUT: Final = struct.Struct("<H2xIQ")
_LOG_POSITION_LAYOUT: Final = struct.Struct("<HHIIIQ")
_TARGET_LENGTH: Final = struct.Struct("<HH")
_SLOT_EPOCH: Final = struct.Struct("<HHI")


class LogPosition(NamedTuple):
    """The fsynced end of a replica's log in a leaderless slot.

    By reporting it, the replica promises to reject entries from leaders older than ``epoch``.
    """

    slot: int
    epoch: int
    last_epoch: int
    """The epoch of the last entry, or 0 if there is none."""
    end: int
    """The slot sequence that follows the last entry."""
    may_have_lost: bool = False
    """Whether a crash may have lost entries that the replica acknowledged from memory."""
    is_witness: bool = False
    """Whether the replica has discarded entries below this position, so that it cannot lead."""

    def as_witness(self, former: tuple[int, int]) -> LogPosition:
        """Return the report of a replica that once had the (last epoch, end) ``former``."""
        last_epoch, end = max(former, (self.last_epoch, self.end))
        return self._replace(last_epoch=last_epoch, end=end, is_witness=True)


def has_unknown_type(message: bytes) -> bool:
    """Return whether a message has a valid header with a type that this version does not know."""
    return len(message) >= len(ACK_HEADER) and message[0] == 1 and message[1] not in _KNOWN_TYPES


def encode_positions(positions: Iterable[LogPosition]) -> bytes:
    """Encode the report that a replica sends to the Raft leader during failover."""
    return _POSITIONS_HEADER + b"".join(
        _LOG_POSITION_LAYOUT.pack(
            p.slot, p.may_have_lost | p.is_witness << 1, p.epoch, p.last_epoch, 0, p.end
        )
        for p in positions
    )


def is_position_report(message: bytes) -> bool:
    """Return whether a message has the header of a position report."""
    return message.startswith(_POSITIONS_HEADER)


def decode_positions(message: bytes) -> list[LogPosition]:
    """Decode a position report. Raise ValueError if any part of it is malformed."""
    invalid = "invalid replica position report"
    header, body = message[: len(_POSITIONS_HEADER)], message[len(_POSITIONS_HEADER) :]
    if header != _POSITIONS_HEADER:
        raise ValueError(f"{invalid}: header is {header.hex()}, expected {_POSITIONS_HEADER.hex()}")
    count, rest = divmod(len(body), _LOG_POSITION_LAYOUT.size)
    if rest or count > SLOTS_COUNT:
        raise ValueError(
            f"{invalid}: body is {len(body)} bytes, "
            f"expected at most {SLOTS_COUNT} entries of {_LOG_POSITION_LAYOUT.size} bytes each"
        )
    positions = []
    for slot, flags, epoch, last_epoch, reserved, end in _LOG_POSITION_LAYOUT.iter_unpack(body):
        if slot >= SLOTS_COUNT or flags > 3 or reserved:
            raise ValueError(f"{invalid}: slot {slot}, flags {flags}, reserved field {reserved}")
        positions.append(LogPosition(slot, epoch, last_epoch, end, bool(flags & 1), flags > 1))
    return positions


def encode_transfer(target: str, slots: Iterable[tuple[int, int]]) -> bytes:
    """Encode the coordinator's request that a leader transfer (slot, epoch) pairs to ``target``."""
    name = target.encode()
    entries = (_SLOT_EPOCH.pack(slot, 0, epoch) for slot, epoch in slots)
    return _TRANSFER_HEADER + _TARGET_LENGTH.pack(len(name), 0) + name + b"".join(entries)


def is_transfer_request(message: bytes) -> bool:
    """Return whether a message has the header of a leadership-transfer request."""
    return message.startswith(_TRANSFER_HEADER)


def decode_transfer(message: bytes) -> tuple[str, list[tuple[int, int]]]:
    """Return a request's target node and (slot, epoch) pairs. Raise ValueError if malformed."""
    invalid = "invalid leadership-transfer request"
    start = len(_TRANSFER_HEADER) + _TARGET_LENGTH.size
    if len(message) < start:
        raise ValueError(f"{invalid}: {len(message)} bytes, expected at least {start}")
    length, reserved = _TARGET_LENGTH.unpack_from(message, len(_TRANSFER_HEADER))
    name, entries = message[start : start + length], message[start + length :]
    count, rest = divmod(len(entries), _SLOT_EPOCH.size)
    if reserved or len(name) < length or length > NODE_ID_BYTES_MAX or rest or count > SLOTS_COUNT:
        raise ValueError(f"{invalid}: cannot parse {len(message)} bytes as a node id and slot list")
    slots = []
    for slot, flags, epoch in _SLOT_EPOCH.iter_unpack(entries):
        if slot >= SLOTS_COUNT or flags:
            raise ValueError(f"{invalid}: slot {slot}, flags {flags}")
        slots.append((slot, epoch))
    return name.decode(), slots


def encode_snapshot_notice(slots: Iterable[tuple[int, int, int]]) -> bytes:
    """Encode a leader's notice that it cannot ship these (slot, epoch, first sequence)."""
    return SNAPSHOT_NOTICE_HEADER + b"".join(
        _SNAPSHOT_NOTICE_ENTRY_LAYOUT.pack(*entry) for entry in slots
    )


def decode_snapshot_notice(message: bytes) -> list[tuple[int, int, int]]:
    """Decode a snapshot notice. Raise ValueError if it is malformed."""
    body = message[len(SNAPSHOT_NOTICE_HEADER) :]
    count, rest = divmod(len(body), _SNAPSHOT_NOTICE_ENTRY_LAYOUT.size)
    if rest or count > SLOTS_COUNT:
        raise ValueError(f"invalid snapshot notice: cannot parse {len(body)} bytes as a slot list")
    entries = list(_SNAPSHOT_NOTICE_ENTRY_LAYOUT.iter_unpack(body))
    if any(slot >= SLOTS_COUNT for slot, _, _ in entries):
        raise ValueError(f"invalid snapshot notice: a slot is not below {SLOTS_COUNT}")
    return entries
