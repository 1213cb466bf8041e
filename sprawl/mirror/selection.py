"""Select the topics and partitions that a command works on."""

import re
import zlib
from dataclasses import dataclass
from typing import NamedTuple, Self


class Partition(NamedTuple):
    """A topic's name and a partition's number."""

    topic: str
    number: int

    def __str__(self) -> str:
        return f"{self.topic} partition {self.number}"


@dataclass(frozen=True)
class Selection:
    """Regular expressions for whole topic names, and this process's share of their partitions."""

    topics: tuple[re.Pattern[str], ...] = ()
    excluded: tuple[re.Pattern[str], ...] = ()
    shard: int = 0
    shards_count: int = 1

    @classmethod
    def of_names(cls, names: list[str]) -> Self:
        """Select exactly these topics."""
        return cls((re.compile("|".join(map(re.escape, names))),))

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
