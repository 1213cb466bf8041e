"""Reference model of the frames inside a link's encrypted records.

A frame never spans records. Its length is therefore checked against bytes already received, and
never determines an allocation.
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple, cast

from sprawl.errors import LinkBroken
from sprawl.rpc.channels import CHANNELS_END

HEAD: Final = struct.Struct("<IBBHQ")


class Kind(IntEnum):
    """The type of a frame. The numbers are part of the wire protocol."""

    MESSAGE = 1
    REQUEST = 2
    REPLY = 3
    FAILURE = 4
    """An error response, sent instead of a ``REPLY``."""
    PART = 5
    """A fragment of a large body, which a later frame on the same channel completes."""
    CREDIT = 6
    """Grants the receiver ``id`` more bytes of credit on the channel."""
    PING = 7
    PONG = 8


class Frame(NamedTuple):
    """A decoded frame. ``id`` matches a reply to its request, and is 0 for a message.

    The body of a ``PART`` may be a memoryview.
    """

    kind: int
    channel: int
    id: int
    body: bytes


def frame_header(kind: Kind, channel: int, frame_id: int, body_bytes: int) -> bytes:
    """Encode a frame header."""
    return HEAD.pack(body_bytes, channel, kind, 0, frame_id)


def decode_frames(record: bytes) -> list[Frame]:
    """Split a decrypted record into frames. Raises LinkBroken unless they fill it exactly."""
    found = []
    at, end = 0, len(record)
    head_bytes, unpack = HEAD.size, HEAD.unpack_from
    while at < end:
        start = at + head_bytes
        if start > end:
            raise LinkBroken("truncated frame header")
        size, channel, kind, _, frame_id = unpack(record, at)
        at = start + size
        if at > end or not 1 <= kind <= 8 or not 1 <= channel < CHANNELS_END:
            raise LinkBroken(f"invalid frame: kind {kind}, channel {channel}, {size} bytes")
        if size == end - head_bytes and kind == Kind.PART:
            # Reassembly copies it anyway. A view of a shorter body would pin the whole record.
            body = cast(bytes, memoryview(record)[start:])
        else:
            body = record[start:at]
        found.append(Frame(kind, channel, frame_id, body))
    return found
