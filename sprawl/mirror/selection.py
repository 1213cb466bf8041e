"""Select the topics and partitions that a command works on."""

import re
import zlib
from dataclasses import dataclass, replace
from typing import NamedTuple, Self


class Partition(NamedTuple):
    """A topic's name and a partition's number."""

    topic: str
    number: int

    def __str__(self) -> str:
        return f"{self.topic} partition {self.number}"


@dataclass(frozen=True)
class Selection:
    """Regular expressions for whole names, and this process's share of the partitions.

    ``skipped`` has the records that the operator has chosen not to copy.
    """

    topics: tuple[re.Pattern[str], ...] = ()
    excluded: tuple[re.Pattern[str], ...] = ()
    shard: int = 0
    shards_count: int = 1
    excluded_groups: tuple[re.Pattern[str], ...] = ()
    skipped: tuple[tuple[Partition, int], ...] = ()

    def with_names(self, names: list[str]) -> Self:
        """Select exactly these topics, and keep the other choices."""
        return replace(self, topics=(re.compile("|".join(map(re.escape, names))),), excluded=())

    def has_group(self, name: str) -> bool:
        """Return whether a group is selected."""
        return bool(name) and not any(one.fullmatch(name) for one in self.excluded_groups)

    def skipped_offsets(self, partition: Partition) -> frozenset[int]:
        """Return the offsets of a partition that are not copied."""
        return frozenset(offset for one, offset in self.skipped if one == partition)

    def has_topic(self, name: str) -> bool:
        """Return whether a topic is selected. A name that starts with ``__`` must be spelled out."""
        if any(one.fullmatch(name) for one in self.excluded):
            return False
        if name.startswith("__"):
            return any(one.fullmatch(name) for one in self.topics if "__" in one.pattern)
        return not self.topics or any(one.fullmatch(name) for one in self.topics)

    def has_partition(self, partition: Partition) -> bool:
        """Return whether this process copies a partition of a selected topic."""
        position = zlib.crc32(partition.topic.encode()) + partition.number
        return position % self.shards_count == self.shard
