"""Variable-length integers: unsigned LEB128, and Kafka's zigzag form of it."""

from typing import Final

_SINGLE_BYTES: Final = [bytes([value]) for value in range(0x80)]


def unsigned(value: int) -> bytes:
    """Encode a non-negative integer."""
    if value < 0x80:
        return _SINGLE_BYTES[value]
    return bytes((value & 0x7F | 0x80,)) + unsigned(value >> 7)


def signed(value: int) -> bytes:
    """Encode a signed 64-bit integer."""
    return unsigned(value << 1 ^ value >> 63)


def nullable(data: bytes | None) -> bytes:
    """Prefix ``data`` with its signed length, which is -1 for None."""
    return b"\x01" if data is None else unsigned(len(data) << 1) + data


class Scanner:
    """Reads consecutive fields. Every method raises ``ValueError`` for malformed input."""

    __slots__ = ("data", "position")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0

    @property
    def is_at_end(self) -> bool:
        return self.position == len(self.data)

    def take(self, length: int) -> bytes:
        """Read exactly ``length`` bytes."""
        start = self.position
        self.position = end = start + length
        if length < 0 or end > len(self.data):
            raise ValueError(f"invalid field length {length} at byte {start}")
        return self.data[start:end]

    def unsigned(self) -> int:
        """Read an unsigned 64-bit integer."""
        value = shift = 0
        for byte in self.data[self.position : self.position + 10]:
            self.position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if value >> 64:
                    break
                return value
            shift += 7
        raise ValueError(f"invalid varint before byte {self.position}")

    def signed(self) -> int:
        """Read a signed 64-bit integer."""
        value = self.unsigned()
        return value >> 1 ^ -(value & 1)

    def nullable(self) -> bytes | None:
        """Read length-prefixed bytes."""
        length = self.signed()
        return None if length == -1 else self.take(length)
