"""Map keys to partitions and partitions to slots.

Both mappings are part of the storage format and must match ``native/formats/src/ids.rs`` and
``native/formats/src/partitioner.rs``.
"""

import re
from typing import Final

from xxhash import xxh3_64_intdigest

from sprawl.client import backend

# A topic that is undeleted under a new name stays in the slots of its original name.
_RESTORED_SUFFIX: Final = re.compile(r"~restored-[a-z2-7]{12}[acegikmoqsuwy246]\Z")


def partition_of(key: bytes, partitions_count: int, partitioner: str = "xxh3") -> int:
    """Return the partition for ``key``. ``partitions_count`` must be at least 1."""
    if partitioner == "murmur2":
        return (backend.murmur2(key) & 0x7FFFFFFF) % partitions_count
    return xxh3_64_intdigest(key) % partitions_count


def slot_of(topic: str, partition: int) -> int:
    """Return the partition's hash slot (0 to 4095), the unit of placement in a cluster."""
    if "~" in topic:
        topic = _RESTORED_SUFFIX.sub("", topic)
    return xxh3_64_intdigest(topic.encode() + b"\0" + partition.to_bytes(4, "little")) >> 52
