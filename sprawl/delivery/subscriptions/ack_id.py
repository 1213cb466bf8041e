"""Extract a message's position from an ack id that the native subscription has verified."""

import struct
from base64 import urlsafe_b64decode
from typing import Final

Place = tuple[int, int, int]
"""Topic id, partition, offset."""

_HEAD: Final = struct.Struct(">10xQHQ")


def place_of(ack_id: str) -> Place:
    """Return the topic id, partition and offset in an ack id, without checking its signature."""
    topic_id, partition, offset = _HEAD.unpack_from(urlsafe_b64decode(ack_id))
    return topic_id, partition, offset
