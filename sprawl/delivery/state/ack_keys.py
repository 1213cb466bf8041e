"""Rotation and encoding of the keys that sign ack ids.

A key is in the log for a full term before it signs, so a restarted node or a new leader always
knows it. A retired key still verifies for one more term.
"""

import secrets
import struct
from typing import Final, NamedTuple, Self

from sprawl.limits import ACK_KEY_TERM_S
from sprawl.system.clock import SECOND_NS

AckKey = tuple[int, bytes]
"""Key number and key material."""

_KEY_BYTES: Final = 16
_KEY_ID_COUNT: Final = 256
_KEYS_MAX: Final = 3
_VERSION: Final = 1
_HEADER_FORMAT: Final = struct.Struct("<Bq")
_KEY_FORMAT: Final = struct.Struct(f"<B{_KEY_BYTES}s")


class AckKeys(NamedTuple):
    """The keys that sign ack ids: up to three, the previous, the current and the next.

    The current key has been signing since ``since_ns``.
    """

    since_ns: int
    keys: tuple[AckKey, ...]

    @classmethod
    def first(cls) -> Self:
        """Generate an initial key that is immediately due for rotation."""
        return cls(0, ((0, secrets.token_bytes(_KEY_BYTES)),))

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Parse a stored key set. A single key from an older version is due for rotation."""
        if len(value) == _KEY_BYTES:
            return cls(0, ((0, value),))
        _, since_ns = _HEADER_FORMAT.unpack_from(value)
        keys = tuple(_KEY_FORMAT.iter_unpack(value[_HEADER_FORMAT.size :]))
        if not 1 <= len(keys) <= _KEYS_MAX:
            raise ValueError(f"it has {len(keys)} keys instead of 1 to {_KEYS_MAX}")
        return cls(since_ns, keys)

    def encode(self) -> bytes:
        """Serialize the keys as a log record value."""
        return _HEADER_FORMAT.pack(_VERSION, self.since_ns) + b"".join(
            _KEY_FORMAT.pack(*key) for key in self.keys
        )

    def is_due(self, now_ns: int) -> bool:
        """Return True if the keys should be rotated."""
        is_first = len(self.keys) == 1
        return is_first or now_ns - self.since_ns >= ACK_KEY_TERM_S * SECOND_NS

    def rotated(self, now_ns: int) -> Self:
        """Return the rotated set: promote the next key, generate another and drop the oldest."""
        number = (self.keys[-1][0] + 1) % _KEY_ID_COUNT
        return type(self)(now_ns, (*self.keys[-2:], (number, secrets.token_bytes(_KEY_BYTES))))

    def signing_key_only(self) -> Self:
        """Return only the signing key, due for rotation so that it gets written to the log."""
        return type(self)(0, (self.with_signing_key_last()[-1],))

    def with_signing_key_last(self) -> list[AckKey]:
        """Return all keys with the signing key last."""
        signing = self.keys[-2:][0]
        return [*(key for key in self.keys if key != signing), signing]
