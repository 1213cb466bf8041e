"""Consumer groups of the legacy API: partition assignment and committed offsets.

Members read topics directly or share the group's subscription. Invariants:

- The generation increases only when the group changes or one of its topics gains partitions.
- A commit must carry the current generation. It never moves back or past the readable end.
- A reset needs no generation and may set any offset.
- An offset does not carry over to a recreated topic with the same name.
"""

import re
import struct
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from operator import gt
from typing import Any, Final, Literal, Protocol

import orjson
import xxhash
from msgspec import Struct

from sprawl._native import topic_id_parse
from sprawl.delivery.records import Records, slot_of_subscription
from sprawl.errors import Conflict, InvalidRequest, NotFound, RateLimited
from sprawl.limits import GROUP_OFFSETS_MAX, GROUPS_MAX

_GROUP: Final = b"g"
# Partition counts and topic ids are separate records, which older versions ignore.
_COUNTS: Final = b"c"
_OFFSET: Final = b"o"
_TOPIC: Final = b"i"
_OF_TOPIC: Final = struct.Struct(">Qq")
_NO_TOPIC: Final = _OF_TOPIC.pack(0, -1)
_TIDIED_COUNT: Final = 8

Place = tuple[str, str, int]
"""Group, topic, partition."""


_SHARED: Final = re.compile("group-[0-9a-f]{32}")


def subscription_of(group: str) -> str:
    """Return the deterministic name of the subscription that a group's consumers share."""
    return f"group-{xxhash.xxh3_128_hexdigest(group.encode())}"


def slot_of_group(group: str) -> int:
    """Return the slot that stores a group, its offsets and its subscription."""
    return slot_of_subscription(subscription_of(group))


def is_shared(subscription_id: str) -> bool:
    """Return True if the id has the format of a group's shared subscription."""
    return _SHARED.fullmatch(subscription_id) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """A consumer group, whose members divide the partitions of its topics."""

    name: str
    topics: tuple[str, ...]
    members: tuple[str, ...]
    metadata: object
    generation: int

    def assignments(self, partitions: Callable[[str], int]) -> dict[str, list[dict[str, object]]]:
        """Assign partitions to members round-robin.

        ``partitions`` returns a topic's partition count.
        """
        assigned: dict[str, list[dict[str, object]]] = {member: [] for member in self.members}
        places = [(topic, number) for topic in self.topics for number in range(partitions(topic))]
        if self.members:
            for turn, (topic, number) in enumerate(places):
                member = self.members[turn % len(self.members)]
                assigned[member].append({"topic": topic, "partition": number})
        return assigned


class Committed(Struct, frozen=True):
    """A group's next offset in a partition, and the commit time in Unix nanoseconds."""

    offset: int
    at_ns: int
    topic_id: int = 0
    """0 if the topic did not exist or an older version wrote the offset."""


class Topics(Protocol):
    """The topic lookups that groups need from the engine."""

    has_all: bool

    def topic_get(self, name: str) -> Mapping[str, Any] | None:
        """Return a topic's description, or None if it does not exist."""

    def is_known(self, topic_id: int) -> bool:
        """Return True if the topic exists or was deleted only recently."""


class Groups:
    """The consumer groups and committed offsets in the slots that this node serves."""

    def __init__(
        self,
        found: Mapping[bytes, bytes],
        records: Records,
        topics: Topics,
        *,
        now_ns: Callable[[], int],
    ) -> None:
        """Load groups and offsets from the records ``found`` at startup."""
        self._records = records
        self._topics = topics
        self._now_ns = now_ns
        self._groups: dict[str, Group] = {}
        # Partition counts of each group's topics as of its current generation.
        self._counts: dict[str, tuple[int, ...]] = {}
        self._offsets: dict[Place, Committed] = {}
        # Slots that have contained a group or an offset.
        self._slots: set[int] = set()
        self.take_over(found)

    def take_over(self, found: Mapping[bytes, bytes]) -> None:
        """Load the groups and offsets from the records of newly acquired slots."""
        for key, value in found.items():
            if is_group(key):
                group = read_group(value)
                self._groups[group.name] = group
                self._slots.add(slot_of_group(group.name))
                counts = tuple(orjson.loads(found.get(_COUNTS + key[1:], b"[]")))
                if len(counts) == len(group.topics):
                    self._counts[group.name] = counts
            elif key[:1] == _OFFSET:
                name, topic, partition, offset, at_ns = orjson.loads(value)
                topic_id, known_ns = _OF_TOPIC.unpack(found.get(_TOPIC + key[1:], _NO_TOPIC))
                # Older versions rewrite only the offset, so the topic record may be stale.
                topic_id = topic_id if known_ns == at_ns else 0
                self._offsets[name, topic, partition] = Committed(offset, at_ns, topic_id)
                self._slots.add(slot_of_group(name))

    def give_up(self, slots: Collection[int]) -> None:
        """Unload the groups and offsets of slots that moved to another node."""
        if self._slots.isdisjoint(slots):
            return
        self._slots.difference_update(slots)
        names = self._groups.keys() | {name for name, _, _ in self._offsets}
        gone = {name for name in names if slot_of_group(name) in slots}
        for name in gone:
            self._groups.pop(name, None)
            self._counts.pop(name, None)
        self._offsets = {at: one for at, one in self._offsets.items() if at[0] not in gone}

    @property
    def is_empty(self) -> bool:
        """Whether there are no groups and no offsets."""
        return not self._groups and not self._offsets

    def __iter__(self) -> Iterator[Group]:
        return iter(self._groups.values())

    def get(self, name: str) -> Group:
        """Return a group, starting a new generation if its topics have grown. Raises NotFound."""
        group = self._groups.get(name)
        if group is None:
            raise NotFound(f"consumer group {name[:64]!r} does not exist", code="group_not_found")
        counts, known = self._counted(group.topics), self._counts.get(name)
        if known is None or any(map(gt, counts, known)):
            # The assignment has changed. Members learn this from the generation.
            generation = group.generation + (known is not None)
            group = replace(group, generation=generation)
            self._keep(group, tuple(map(max, counts, known or counts)))
        return group

    def _counted(self, topics: Sequence[str]) -> tuple[int, ...]:
        found = map(self._topics.topic_get, topics)
        # A topic that does not exist yet will start with one partition.
        return tuple(1 if topic is None else len(topic["partitions"]) for topic in found)

    def _write(self, name: str, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Atomically append records to a group's slot."""
        slot = slot_of_group(name)
        self._records.write_all(slot, records)
        self._slots.add(slot)

    def _keep(self, group: Group, counts: tuple[int, ...]) -> None:
        key = _group_key(group.name)
        records = [(key, orjson.dumps(group)), (_COUNTS + key[1:], orjson.dumps(counts))]
        self._write(group.name, records)
        self._groups[group.name], self._counts[group.name] = group, counts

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
        known = self._groups.get(name)
        if known is None and max(len(self._groups), registered_count) >= GROUPS_MAX:
            raise RateLimited(f"{GROUPS_MAX} consumer groups exist; delete one first")
        content = (tuple(topics), tuple(members), metadata)
        if known is None or (known.topics, known.members, known.metadata) != content:
            group = Group(
                name=name,
                topics=content[0],
                members=content[1],
                metadata=metadata,
                generation=1 if known is None else known.generation + 1,
            )
            self._keep(group, self._counted(topics))
        return "created" if known is None else "replaced"

    def delete(self, name: str) -> None:
        """Delete a group and its offsets. Raises NotFound if neither exists."""
        places = [place for place in self._offsets if place[0] == name]
        if not places:
            self.get(name)
        for place in places:
            self._forget(place)
        # Delete the group last, so that a retry after a crash still finds it.
        if self._groups.pop(name, None) is not None:
            key = _group_key(name)
            self._counts.pop(name, None)
            self._write(name, [(_COUNTS + key[1:], None), (key, None)])

    def _forget(self, place: Place) -> None:
        key = _offset_key(place)
        self._write(place[0], [(_TOPIC + key[1:], None), (key, None)])
        del self._offsets[place]

    def committed(self, place: Place) -> Committed:
        """Return the committed offset of a (group, topic, partition). Raises NotFound if none."""
        found = self._find(place)
        if found is None:
            name, topic, partition = place
            raise NotFound(
                f"consumer group {name[:64]!r} has no offset in partition {partition} of {topic[:64]!r}",
                code="offset_not_found",
            )
        return found

    def topics_of(self, name: str) -> tuple[str, ...]:
        """Return a group's topics, or none if it does not exist."""
        return self._groups[name].topics if name in self._groups else ()

    def committed_topics(self, group: str) -> set[str]:
        """Return the topics in which a group has an offset."""
        return {topic for name, topic, _ in self._offsets if name == group}

    def committed_in(self, group: str, topics: Container[str]) -> list[tuple[str, int, int]]:
        """Return (topic, partition, offset) for each of a group's commits in ``topics``."""
        return [
            (topic, partition, committed.offset)
            for name, topic, partition in self._offsets
            if name == group and topic in topics
            if (committed := self._find((name, topic, partition))) is not None
        ]

    def _find(self, place: Place) -> Committed | None:
        """Return the committed offset, ignoring one from an earlier topic with the same name."""
        found = self._offsets.get(place)
        if found is None or not found.topic_id:
            return found
        return found if self._topic_id(place[1]) in (0, found.topic_id) else None

    def _topic_id(self, name: str) -> int:
        known = self._topics.topic_get(name)
        return 0 if known is None else topic_id_parse(known["topic_id"]) or 0

    def _tidy(self) -> None:
        """Check a few offsets in round-robin order and delete those of purged topics."""
        for place in tuple(islice(self._offsets, _TIDIED_COUNT)):
            committed = self._offsets[place]
            if committed.topic_id and not self._topics.is_known(committed.topic_id):
                self._forget(place)
            else:
                # Move to the end.
                self._offsets[place] = self._offsets.pop(place)

    def reset(self, place: Place, offset: int) -> Committed:
        """Set the offset of a (group, topic, partition), even backwards, in any generation.

        Raises RateLimited if too many offsets exist.
        """
        if place not in self._offsets:
            if self._topics.has_all:
                self._tidy()
            if len(self._offsets) >= GROUP_OFFSETS_MAX:
                raise RateLimited(
                    f"{GROUP_OFFSETS_MAX} offsets are committed; delete a group first"
                )
        committed = Committed(offset, self._now_ns(), self._topic_id(place[1]))
        key = _offset_key(place)
        of_topic = _OF_TOPIC.pack(committed.topic_id, committed.at_ns)
        value = orjson.dumps([*place, committed.offset, committed.at_ns])
        self._write(place[0], [(_TOPIC + key[1:], of_topic), (key, value)])
        self._offsets[place] = committed
        return committed

    def commit(self, place: Place, offset: int, generation: int, end: int) -> Committed:
        """Advance the offset of a (group, topic, partition). A lower offset has no effect.

        Raises Conflict for a wrong generation, NotFound for an unknown group, and InvalidRequest if
        ``offset`` is past ``end``, the partition's readable end.
        """
        group = self.get(place[0])
        if generation != group.generation:
            raise Conflict(
                f"generation {generation} of consumer group {group.name[:64]!r} is stale; the current generation is {group.generation}",
                code="stale_generation",
            )
        if offset > end:
            raise InvalidRequest(
                f"offset {offset} is out of range: partition {place[2]} of topic {place[1][:64]!r} ends at {end}",
                code="offset_out_of_range",
                location="/offset",
            )
        known = self._find(place)
        return known if known is not None and known.offset >= offset else self.reset(place, offset)


def is_group(key: bytes) -> bool:
    """Return True if ``key`` belongs to a group record."""
    return key[:1] == _GROUP


def read_group(value: bytes) -> Group:
    """Decode a group record."""
    members = orjson.loads(value)
    topics, named = tuple(members.pop("topics")), tuple(members.pop("members"))
    return Group(topics=topics, members=named, **members)


def group_slots(records: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Map the key of each group and offset record to the slot that should store it."""
    slots: dict[bytes, int] = {}
    for key, value in records.items():
        if is_group(key):
            slots[key] = slots[_COUNTS + key[1:]] = slot_of_group(read_group(value).name)
        elif key[:1] == _OFFSET:
            slots[key] = slots[_TOPIC + key[1:]] = slot_of_group(orjson.loads(value)[0])
    return slots


def _group_key(name: str) -> bytes:
    return _GROUP + xxhash.xxh3_64_digest(name.encode())


def _offset_key(place: Place) -> bytes:
    return _OFFSET + xxhash.xxh3_128_digest(orjson.dumps(place))
