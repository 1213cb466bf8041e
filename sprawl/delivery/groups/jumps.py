"""Store each group's latest commit that may have crossed a gap of lost offsets.

The committed offset no longer shows such a gap, so the diagnosis ``offset_gap`` needs this record.
"""

from collections.abc import Container, Mapping
from typing import Final

import xxhash
from msgspec import Struct, json

from sprawl.delivery.state.decoding import decode_or_log
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_RECORD_KEY_PREFIX: Final = kind_code("OFFSET_JUMP")


class OffsetJump(Struct, frozen=True, gc=False):
    """A commit that has advanced so far from ``previous_offset`` that it may have crossed a gap."""

    topic: str
    topic_id: int
    partition: int
    previous_offset: int
    at_ns: int


def jump_record(group: str, jump: OffsetJump | None) -> tuple[bytes, bytes | None]:
    """Encode a group's jump. None deletes it."""
    key = _RECORD_KEY_PREFIX + xxhash.xxh3_128_digest(group.encode())
    return key, None if jump is None else json.encode((group, jump))


def read_jumps(found: Mapping[bytes, bytes], groups: Container[str]) -> dict[str, OffsetJump]:
    """Decode the jumps of ``groups`` among the records of newly acquired slots."""
    keys = (key for key in found if key[:1] == _RECORD_KEY_PREFIX)
    decoded = (decode_or_log("offset jump", key, found[key], _decode) for key in keys)
    return {group: jump for group, jump in filter(None, decoded) if group in groups}


def _decode(value: bytes) -> tuple[str, OffsetJump]:
    return json.decode(value, type=prepared(tuple[str, OffsetJump]))
