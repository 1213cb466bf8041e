"""The keys that sign ack ids, one after another.

In: the time, the record that a start found. Out: keys, and the record that keeps them. Invariants: a key is in the log for a whole
term before it signs, so no crash and no other leader knows less than was signed; one that signed is known for a term
more. Source: docs/design/delivery.md, ADR 0025.
"""

import secrets
import struct
from typing import Final, NamedTuple, Self

from sprawl.clock import SECOND_NS
from sprawl.limits import ACK_KEY_TERM_S

AckKey = tuple[int, bytes]
"""Number and bytes of a key."""

_KEY_BYTES: Final = 16
_NUMBERS: Final = 256
_VERSION: Final = 1
_HEAD: Final = struct.Struct("<Bq")
_KEY: Final = struct.Struct(f"<B{_KEY_BYTES}s")


class AckKeys(NamedTuple):
    """Up to three keys, the oldest first: one that signed, one that signs since ``since_ns``, and the next."""

    since_ns: int
    keys: tuple[AckKey, ...]

    @classmethod
    def first(cls) -> Self:
        """A key that never signed: the next ones are due."""
        return cls(0, ((0, secrets.token_bytes(_KEY_BYTES)),))

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """What ``encode`` gave; bare bytes of a key, as versions before wrote them, are one whose successors are due."""
        if len(value) == _KEY_BYTES:
            return cls(0, ((0, value),))
        _, since_ns = _HEAD.unpack_from(value)
        return cls(since_ns, tuple(_KEY.iter_unpack(value[_HEAD.size :])))

    def encode(self) -> bytes:
        """The value of their record."""
        return _HEAD.pack(_VERSION, self.since_ns) + b"".join(_KEY.pack(*key) for key in self.keys)

    def is_due(self, now_ns: int) -> bool:
        """Whether the next key is to sign."""
        is_first = len(self.keys) == 1
        return is_first or now_ns - self.since_ns >= ACK_KEY_TERM_S * SECOND_NS

    def renewed(self, now_ns: int) -> Self:
        """From now on the next key signs; there is a new next one, and the oldest is forgotten."""
        number = (self.keys[-1][0] + 1) % _NUMBERS
        return type(self)(now_ns, (*self.keys[-2:], (number, secrets.token_bytes(_KEY_BYTES))))

    def unwritten(self) -> Self:
        """The key that signs, as a first one: the log does not have it."""
        return type(self)(0, (self.signing_last()[-1],))

    def signing_last(self) -> list[AckKey]:
        """All keys; the last one signs."""
        signing = self.keys[-2:][0]
        return [*(key for key in self.keys if key != signing), signing]
