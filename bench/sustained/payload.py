"""Write and verify the incompressible payloads defined in ``bench/load/src/random.rs``."""

import functools

_MULTIPLIER = 0x9E3779B97F4A7C15
_MODULUS = 1 << 64
_INVERSE = pow(_MULTIPLIER, -1, _MODULUS)


def _mix(index: int) -> int:
    value = index * _MULTIPLIER % _MODULUS
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % _MODULUS
    value = (value ^ value >> 27) * 0x94D049BB133111EB % _MODULUS
    return value ^ value >> 31


@functools.cache
def _pad(size: int) -> int:
    return sum(_mix(index) << 64 * index for index in range(size // 8))


def encode(number: int, size: int) -> bytes:
    """Return the payload of message ``number``. ``size`` must be a multiple of 8."""
    keys = (number * _MULTIPLIER % _MODULUS).to_bytes(8, "little") * (size // 8)
    return (int.from_bytes(keys, "little") ^ _pad(size)).to_bytes(size, "little")


def decode(payload: bytes, size: int) -> int | None:
    """Return the message number, or None if the payload is corrupt."""
    number = int.from_bytes(payload[:8], "little") * _INVERSE % _MODULUS
    return number if payload == encode(number, size) else None
