"""Remove from the cloud tier's slot requests the fields that 0.2.0 rejects.

Version 0.3.0 ignores the same fields, so the coordinator already accepts a report without them.
"""

from typing import Final

import msgspec

# By tag: GetCovers, ListSegments, Expire and GetState.
_KNOWN_FIELD_COUNTS: Final = {2: 0, 3: 0, 4: 1, 7: 1}


def downgrade_slot_request(body: bytes) -> bytes:
    """Return an encoded ``SlotRequest`` with only the fields that 0.2.0 knows."""
    epochs, (tag, *fields) = msgspec.msgpack.decode(body)
    return msgspec.msgpack.encode((epochs, (tag, *fields[: _KNOWN_FIELD_COUNTS.get(tag)])))
