"""Requests that do not depend on a broker, and the random choices that their generators share."""

import random
import time
from dataclasses import dataclass
from typing import Any, NamedTuple

from kio.schema.index import api_key_map

API_KEYS = {name: key for key, name in api_key_map.items()}
HOUR_MS = 3_600_000


class Request(NamedTuple):
    api: str
    version: int
    fields: dict[str, Any]

    @property
    def creates_missing_topics(self):
        return (
            self.api == "metadata"
            and (self.version < 4 or self.fields["allow_auto_topic_creation"])
            and self.fields["topics"] is not None
        )


@dataclass(frozen=True)
class TopicId:
    """Stands for the id that a broker last gave to this topic."""

    name: str


@dataclass(frozen=True)
class MemberId:
    """Stands for the id of the group's only member, which is empty before it joins."""

    group: str


class Choices(random.Random):
    """Draws from a few names and small numbers, so that requests often meet the same state."""

    def __init__(self, seed, prefix):
        super().__init__(seed)
        self.prefix = prefix
        self.topics = [f"{prefix}topic-{number}" for number in range(3)]
        self.groups = [f"{prefix}group", f"{prefix}group/2"]
        self._start_ms = time.time_ns() // 1_000_000 - HOUR_MS

    def chance(self, probability):
        return self.random() < probability

    def usually(self, value, *alternatives):
        return self.choice(alternatives) if self.chance(0.12) else value

    def several(self, make, most=2):
        return [make() for _ in range(self.randint(1, most))]

    def topic(self):
        invalid = f"{self.prefix}bad name", self.prefix.ljust(250, "x"), "", ".."
        return self.usually(self.choice(self.topics), *invalid)

    def distinct_topics(self):
        return list(dict.fromkeys(self.several(self.topic)))

    def partition(self):
        return self.usually(self.choice((0, 0, 1)), -1, 2, 99)

    def distinct_partitions(self):
        return list(dict.fromkeys(self.several(self.partition)))

    def offset(self):
        return self.usually(self.choice((0, 0, 1, 2, 3, 5)), -1, -2, 1000)

    def timestamp_ms(self):
        return self.randrange(20) * 1000 + self._start_ms

    def group(self):
        return self.usually(self.choice(self.groups), f"{self.prefix}other")


def topic_fields(name):
    """Identify a topic in every way. Each API version encodes only the field that it has."""
    return {"name": name, "topic": name, "topic_id": TopicId(name)}
