"""The key hash of Kafka's Java client."""

import struct
from functools import lru_cache
from typing import Final

_SEED: Final = 0x9747B28C
_FACTOR: Final = 0x5BD1E995
_U32_MASK: Final = 0xFFFFFFFF


# Hashing a key takes about as long as the rest of a batched publish, and ordering keys repeat.
@lru_cache(maxsize=8192)
def murmur2(key: bytes) -> int:
    """Compute the 32-bit Murmur2 hash with Kafka's seed."""
    state, aligned = _SEED ^ len(key), len(key) & ~3
    for (word,) in struct.iter_unpack("<I", key[:aligned]):
        mixed = word * _FACTOR & _U32_MASK
        state = (state * _FACTOR ^ (mixed ^ mixed >> 24) * _FACTOR) & _U32_MASK
    if tail := key[aligned:]:
        state = (state ^ int.from_bytes(tail, "little")) * _FACTOR & _U32_MASK
    state = (state ^ state >> 13) * _FACTOR & _U32_MASK
    return state ^ state >> 15
