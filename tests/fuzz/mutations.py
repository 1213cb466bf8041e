"""Mutate valid messages to simulate a faulty or malicious authenticated peer.

No input may allocate more than ``MEMORY_BYTES_MAX``, whatever lengths it declares.
"""

import tracemalloc
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

MEMORY_BYTES_MAX: Final = 8 * 1024 * 1024

# Boundary integers and msgpack headers that declare huge lengths.
_ODD: Final = (
    *(bytes([byte]) for byte in (0, 1, 0x7F, 0x80, 0xC0, 0xFF)),
    *(value.to_bytes(size) for size in (2, 4, 8) for value in (0, 1, (1 << 8 * size) - 1)),
    *(bytes([kind]) + b"\x7f\xff\xff\xff" for kind in (0xC6, 0xC9, 0xDB, 0xDD, 0xDF)),
    b"\xcf" + b"\xff" * 8,
    b"\xd3\x80" + bytes(7),
    b"\x91" * 64,
)


def changed(message: bytes, others: Sequence[bytes], rng: Random) -> bytes:
    """Apply one to four random mutations."""
    data = bytearray(message)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(data) + 1)
        end = min(len(data), at + rng.choice((0, 1, 2, 4, 8, 32)))
        match rng.randrange(6):
            case 0 if at < len(data):
                data[at] ^= 1 << rng.randrange(8)
            case 1:
                data[at:end] = rng.choice(_ODD)
            case 2:
                odd = rng.choice(_ODD)
                data[at : at + len(odd)] = odd
            case 3:
                data[at:end] = b""
            case 4:
                data[at:at] = data[at:end]
            case _:
                other = rng.choice(others)
                start = rng.randrange(len(other) + 1)
                data[at:end] = other[start : start + rng.randint(1, 32)]
    return bytes(data)


def give(target: Callable[[bytes], bool], data: bytes) -> bool:
    """Run a target, assert the memory limit and return whether it accepted the input."""
    tracemalloc.reset_peak()
    before, _ = tracemalloc.get_traced_memory()
    is_taken = target(data)
    _, peak = tracemalloc.get_traced_memory()
    assert peak - before <= MEMORY_BYTES_MAX, f"{len(data)} bytes took {peak - before}"
    return is_taken
