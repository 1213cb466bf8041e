"""Where a message goes: partition of a key, slot of a partition.

In: names and keys. Out: integers that every node computes alike. Invariant: both functions are
fixed for ever and equal to ``native/core/src/ids.rs`` (held together by ``tests/golden/ids.json``).
Source: XXH3 64.
"""

import re
from typing import Final

from xxhash import xxh3_64_intdigest

# A topic that is undeleted under a new name stays in the slots of its original name.
_RESTORED_SUFFIX: Final = re.compile(r"~restored-[a-z2-7]{12}[acegikmoqsuwy246]\Z")


def partition_of(key: bytes, partitions_count: int) -> int:
    """The partition of ``key`` among ``partitions_count`` (at least 1)."""
    return xxh3_64_intdigest(key) % partitions_count


def slot_of(topic: str, partition: int) -> int:
    """The slot, 0 to 4095, of a topic's partition: the unit of placement in a cluster."""
    if "~" in topic:
        topic = _RESTORED_SUFFIX.sub("", topic)
    return xxh3_64_intdigest(topic.encode() + b"\0" + partition.to_bytes(4, "little")) >> 52
