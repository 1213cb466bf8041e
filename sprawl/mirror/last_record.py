"""Recognize the target's last record in the source."""

import base64
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, Self

from xxhash import xxh3_128_intdigest

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
# The HTTP API clamps timestamps to the years 1 to 9999.
_TIMESTAMP_MS_MIN: Final = -62_135_596_800_000
_TIMESTAMP_MS_MAX: Final = 253_402_300_799_999


class LastRecord(NamedTuple):
    """A record's offset and timestamp, and hashes of its key and value."""

    offset: int
    timestamp_ms: int
    key_hash: int
    value_hash: int

    @classmethod
    def from_json(cls, message: dict[str, Any]) -> Self:
        """Convert a message of the HTTP API."""

        def hash_field(text_name: str, base64_name: str) -> int:
            if base64_name in message:
                return xxh3_128_intdigest(base64.b64decode(message[base64_name]))
            return xxh3_128_intdigest((message.get(text_name) or "").encode())

        since_epoch = datetime.fromisoformat(message["timestamp"]) - _EPOCH
        hashes = hash_field("key", "key_base64"), hash_field("payload", "base64")
        return cls(message["offset"], since_epoch // timedelta(milliseconds=1), *hashes)

    def equals(self, timestamp_ms: int, key: bytes | None, value: bytes | None) -> bool:
        """Return whether a consumed record has the same contents."""
        clamped_ms = min(max(timestamp_ms, _TIMESTAMP_MS_MIN), _TIMESTAMP_MS_MAX)
        return self[1:] == (clamped_ms, *(xxh3_128_intdigest(one or b"") for one in (key, value)))
