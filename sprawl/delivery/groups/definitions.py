"""The consumer groups that the legacy API defines, with explicit members.

The members read topics directly or share the group's subscription. The generation increases only
when the group changes or one of its topics gains partitions.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import gt
from typing import Final, Literal

import msgspec
import orjson
import xxhash

from sprawl._native import Engine
from sprawl.delivery.groups.names import group_not_found, slot_of_group, too_many_groups
from sprawl.delivery.groups.offset_format import read_optional
from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.name_map import NameMap
from sprawl.limits import (
    GROUPS_MAX,
)
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_GROUP_KEY_PREFIX: Final = kind_code("GROUP")
# A separate record, which a group from an older version may lack.
_COUNTS_KEY_PREFIX: Final = kind_code("GROUP_PARTITION_COUNTS")
_decode_counts: Final = msgspec.json.Decoder(tuple[int, ...]).decode


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """A consumer group, whose members divide the partitions of its topics."""

    name: str
    topics: tuple[str, ...]
    members: tuple[str, ...]
    metadata: object
    generation: int

    def assignments(self, partitions: Callable[[str], int]) -> dict[str, list[dict[str, object]]]:
        """Return ``partitions_by_member`` in the format of the legacy API."""
        return {
            member: [{"topic": topic, "partition": number} for topic, number in places]
            for member, places in self.partitions_by_member(partitions).items()
        }

    def partitions_by_member(
        self, partitions: Callable[[str], int]
    ) -> dict[str, list[tuple[str, int]]]:
        """Assign partitions to members round-robin.

        ``partitions`` returns a topic's partition count.
        """
        assigned: dict[str, list[tuple[str, int]]] = {member: [] for member in self.members}
        places = [(topic, number) for topic in self.topics for number in range(partitions(topic))]
        if self.members:
            for turn, (topic, number) in enumerate(places):
                member = self.members[turn % len(self.members)]
                assigned[member].append((topic, number))
        return assigned


class GroupDefinitions:
    """The definitions in the slots that this node serves."""

    def __init__(self, writer: GroupWriter, engine: Engine) -> None:
        self.names: Final[NameMap[Group]] = NameMap()
        self._writer: Final = writer
        self._engine: Final = engine
        # Partition counts of each group's topics as of its current generation.
        self._partition_counts: Final[dict[str, tuple[int, ...]]] = {}

    def load(self, found: Mapping[bytes, bytes]) -> None:
        """Load the definitions among a slot's records."""
        for key, group in _read_groups(found):
            self.names[group.name] = group
            counts = read_optional(found, _COUNTS_KEY_PREFIX + key[1:], _decode_counts, b"[]")
            if len(counts) == len(group.topics):
                self._partition_counts[group.name] = counts

    def unload(self, name: str) -> None:
        """Drop a definition from memory."""
        self.names.discard(name)
        self._partition_counts.pop(name, None)

    def delete(self, name: str) -> None:
        """Delete a group's definition, if it has one."""
        if name in self.names:
            self.unload(name)
            key = _group_key(name)
            self._writer.write(name, [(_COUNTS_KEY_PREFIX + key[1:], None), (key, None)])

    def get(self, name: str) -> Group:
        """Return a group, starting a new generation if its topics have grown. Raises NotFound."""
        group = self.names.get(name)
        if group is None:
            raise group_not_found(name)
        counts, known = self._count_partitions(group.topics), self._partition_counts.get(name)
        if known is None or any(map(gt, counts, known, strict=False)):
            # The assignment has changed. Members learn this from the generation.
            generation = group.generation + (known is not None)
            group = replace(group, generation=generation)
            self._save(group, tuple(map(max, counts, known or counts, strict=False)))
        return group

    def topics_of(self, name: str) -> tuple[str, ...]:
        """Return a group's topics, or none if it does not exist."""
        return self.names[name].topics if name in self.names else ()

    def put(
        self,
        name: str,
        topics: Sequence[str],
        members: Sequence[str],
        metadata: object,
        *,
        registered_count: int = 0,
    ) -> Literal["created", "replaced"]:
        """Create or update a group.

        ``registered_count`` is the cluster-wide number of groups. Raises RateLimited at the limit.
        """
        known = self.names.get(name)
        if known is None and max(len(self.names), registered_count) >= GROUPS_MAX:
            raise too_many_groups()
        content = (tuple(topics), tuple(members), metadata)
        if known is None or (known.topics, known.members, known.metadata) != content:
            group = Group(
                name=name,
                topics=content[0],
                members=content[1],
                metadata=metadata,
                generation=1 if known is None else known.generation + 1,
            )
            self._save(group, self._count_partitions(topics))
        return "created" if known is None else "replaced"

    def _count_partitions(self, topics: Sequence[str]) -> tuple[int, ...]:
        found = map(self._engine.topic_id_and_partitions, topics)
        # A topic that does not exist yet will start with one partition.
        return tuple(1 if topic is None else topic[1] for topic in found)

    def _save(self, group: Group, counts: tuple[int, ...]) -> None:
        key = _group_key(group.name)
        records = [(key, orjson.dumps(group)), (_COUNTS_KEY_PREFIX + key[1:], orjson.dumps(counts))]
        self._writer.write(group.name, records)
        self.names[group.name], self._partition_counts[group.name] = group, counts


def is_group(key: bytes) -> bool:
    """Return True if ``key`` belongs to a group record."""
    return key[:1] == _GROUP_KEY_PREFIX


def read_group(value: bytes) -> Group:
    """Decode a group record."""
    return msgspec.convert(orjson.loads(value), prepared(Group))


def definition_slots(records: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Map the key of each record of a definition to the slot that should store it."""
    return {
        prefix + key[1:]: slot_of_group(group.name)
        for key, group in _read_groups(records)
        for prefix in (_GROUP_KEY_PREFIX, _COUNTS_KEY_PREFIX)
    }


def _read_groups(found: Mapping[bytes, bytes]) -> Iterator[tuple[bytes, Group]]:
    for key in filter(is_group, found):
        if (group := decode_or_log("group", key, found[key], read_group)) is not None:
            yield key, group


def _group_key(name: str) -> bytes:
    return _GROUP_KEY_PREFIX + xxhash.xxh3_64_digest(name.encode())
