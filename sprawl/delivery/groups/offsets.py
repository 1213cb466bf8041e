"""Consumer groups and their committed offsets, which HTTP and Kafka clients share.

The legacy API lists a group's members explicitly. They read topics directly or share the group's
subscription. Kafka members are stored by ``memberships``. Invariants of the HTTP operations:

- The generation increases only when the group changes or one of its topics gains partitions.
- A commit must carry the current generation. It never moves back or past the readable end.
- A reset needs no generation and may set any offset, unless the group has Kafka members.
- An offset does not carry over to a recreated topic with the same name.
"""

import re
import struct
from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from operator import attrgetter, gt
from typing import Any, Final, Literal

import msgspec
import orjson
import xxhash
from msgspec import Struct, msgpack

from sprawl._hot.offset_records import is_jump, offset_records, replacements
from sprawl._native import Engine
from sprawl.delivery.groups.configs import (
    DEFAULT_CONFIG,
    GroupConfig,
    GroupConfigs,
)
from sprawl.delivery.groups.jumps import OffsetJump, jump_record, read_jumps
from sprawl.delivery.groups.memberships import Memberships, is_membership, slot_of_membership
from sprawl.delivery.groups.pending_offsets import PendingOffset, PendingOffsets
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.name_map import NameMap
from sprawl.delivery.state.records import Records, key_in_slot, slot_of_subscription
from sprawl.delivery.transactions.records import Producer
from sprawl.errors import Conflict, InvalidRequest, NotFound, RateLimited
from sprawl.limits import (
    GROUP_COMMIT_METADATA_BYTES_MAX,
    GROUP_EXPIRY_TOPIC_PERCENT,
    GROUP_NAME_LENGTH_MAX,
    GROUP_OFFSETS_MAX,
    GROUPS_MAX,
    SUBSCRIPTION_TOPICS_MAX,
)
from sprawl.log.checkpoint.kinds import COMMITTED_OFFSET_KINDS, OFFSET_HISTORY_KIND, kind_code
from sprawl.log.checkpoint.offset_history import HISTORY_KEY, ReplacedOffset
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import FairShare, Owner
from sprawl.util.decoding import prepared

_GROUP_KEY_PREFIX: Final = kind_code("GROUP")
_OFFSET_KEY_PREFIX: Final = kind_code("OFFSET")
# The following are separate records, which an offset from an older version may lack.
_COUNTS_KEY_PREFIX: Final = kind_code("GROUP_PARTITION_COUNTS")
_NEGATIVE_OFFSET_KEY_PREFIX: Final = kind_code("NEGATIVE_OFFSET")
_LEADER_EPOCH_KEY_PREFIX: Final = kind_code("OFFSET_LEADER_EPOCH")
_TOPIC_ID_KEY_PREFIX: Final = kind_code("OFFSET_TOPIC_ID")
_METADATA_KEY_PREFIX: Final = kind_code("OFFSET_METADATA")
_TOPIC_ID_VALUE_FORMAT: Final = struct.Struct(">Qq")
_NO_TOPIC_ID_VALUE: Final = _TOPIC_ID_VALUE_FORMAT.pack(0, -1)
_EPOCH_VALUE_FORMAT: Final = struct.Struct(">iq")
_NO_EPOCH_VALUE: Final = _EPOCH_VALUE_FORMAT.pack(-1, -1)
_OFFSETS_CHECKED_PER_CLEANUP: Final = 8
_decode_counts: Final = msgspec.json.Decoder(tuple[int, ...]).decode
_decode_offset: Final = msgspec.json.Decoder(tuple[str, str, int, int, int]).decode
_decode_metadata: Final = msgspec.json.Decoder(tuple[int, str]).decode
_metadata_of: Final = attrgetter("metadata")

MIRRORED_EPOCH: Final = -(1 << 31)
"""The leader epoch that marks an offset as copied from a mirror's source. Clients see -1."""


Place = tuple[str, str, int]
"""Group, topic, partition."""

TopicCommits = tuple[str, tuple[int, int], tuple[tuple[Any, ...], ...]]
"""A topic's name, its id and partition count, and the rows of an OffsetCommit request.

A row has a partition, an offset, optionally a leader epoch, and metadata or None.
"""


_GROUP_SUBSCRIPTION_PATTERN: Final = re.compile("group-[0-9a-f]{32}")


def group_subscription_name(group: str) -> str:
    """Return the deterministic name of the subscription that a group's consumers share."""
    return f"group-{xxhash.xxh3_128_hexdigest(group.encode())}"


def slot_of_group(group: str) -> int:
    """Return the slot that stores a group, its offsets and its subscription."""
    return slot_of_subscription(group_subscription_name(group))


def is_name_too_long(group: str) -> bool:
    """Return True if a group name exceeds the limit. A name may contain any character."""
    return len(group.encode()) > GROUP_NAME_LENGTH_MAX


def is_group_subscription(subscription_id: str) -> bool:
    """Return True if the id has the format of a group's shared subscription."""
    return _GROUP_SUBSCRIPTION_PATTERN.fullmatch(subscription_id) is not None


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


class Commit(Struct, frozen=True, gc=False):
    """An offset commit for one partition."""

    offset: int
    metadata: str = ""
    leader_epoch: int = -1


class Committed(Struct, frozen=True, gc=False):
    """A group's next offset in a partition, and the commit time in Unix nanoseconds."""

    offset: int
    """A Kafka client may store a negative offset, which means that the group has no position."""
    at_ns: int
    topic_id: int = 0
    """0 if the topic did not exist or an older version wrote the offset."""
    metadata: str = ""
    """Text that a Kafka client stored with the offset."""
    leader_epoch: int = -1
    """The Kafka leader epoch of the last consumed record, or -1."""


class Groups:
    """The consumer groups and committed offsets in the slots that this node serves."""

    kinds: Final = (
        "GROUP",
        "GROUP_PARTITION_COUNTS",
        "GROUP_MEMBERS",
        "GROUP_CONFIG",
        "OFFSET",
        "NEGATIVE_OFFSET",
        "OFFSET_TOPIC_ID",
        "OFFSET_METADATA",
        "OFFSET_LEADER_EPOCH",
        "OFFSET_JUMP",
        "PENDING_OFFSET",
        "OFFSET_HISTORY",
    )

    def __init__(self, records: Records, topics: Engine, *, now_ns: Callable[[], int]) -> None:
        self.history_count = 0
        """The number of offset history records that this node has written."""
        self.changes_count = 0
        """Increases whenever records are written or loaded."""
        self._changed_names: dict[str, None] = {}
        self._records = records
        self._topic_lookup = topics
        self._now_ns = now_ns
        self._groups: NameMap[Group] = NameMap()
        # Partition counts of each group's topics as of its current generation.
        self._partition_counts: dict[str, tuple[int, ...]] = {}
        # A plain dict would scan its deleted entries whenever the cleanup takes the first ones.
        self._offsets: OrderedDict[Place, Committed] = OrderedDict()
        # The partitions that have an offset, by group and topic.
        self._committed_partitions: NameMap[dict[str, set[int]]] = NameMap()
        self._names_by_topic: Final[dict[str, set[str]]] = {}
        self._metadata_bytes = 0
        self._jumps: Final[dict[str, OffsetJump]] = {}
        # A commit needs no membership, so it has no credential and counts against its topic.
        self._group_shares: Final = FairShare(GROUPS_MAX, "consumer groups")
        self._offset_shares: Final = FairShare(GROUP_OFFSETS_MAX, "committed offsets")
        self._metadata_shares: Final = FairShare(
            GROUP_COMMIT_METADATA_BYTES_MAX, "bytes of commit metadata"
        )
        self.memberships: Final = Memberships(slot_of_group, self._write, now_ns)
        self.configs: Final = GroupConfigs(self._write)
        self.pending: Final = PendingOffsets(self._write)
        self._name_maps: Final = (
            self._groups,
            self._committed_partitions,
            self.memberships.names,
            self.configs.names,
            self.pending.names,
        )
        # Slots that have contained a group or an offset.
        self._slots_with_groups: set[int] = set()
        self._loaded_at_ns_by_slot: Final[dict[int, int]] = {}

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's groups and offsets."""
        now_ns = self._now_ns()
        self.changes_count += 1
        self._slots_with_groups.add(slot)
        for key, value in found.items():
            if is_group(key):
                if (group := decode_or_log("group", key, value, read_group)) is None:
                    continue
                self._groups[group.name] = group
                counts = _read_optional(found, _COUNTS_KEY_PREFIX + key[1:], _decode_counts, b"[]")
                if len(counts) == len(group.topics):
                    self._partition_counts[group.name] = counts
            elif key[:1] in (_OFFSET_KEY_PREFIX, _NEGATIVE_OFFSET_KEY_PREFIX):
                # Both exist if an older version committed last.
                if (offset := _read_offset(found, key[1:])) is None:
                    continue
                self._cache_offset(*offset)
                self._loaded_at_ns_by_slot[slot] = now_ns
        self._jumps.update(read_jumps(found, self._committed_partitions))
        self.pending.load(found)
        self.configs.load(found)
        self._changed_names.update(dict.fromkeys(self.memberships.load(found)))

    def unload(self, slots: Collection[int]) -> None:
        """Unload the groups and offsets of slots that moved to another node."""
        if self._slots_with_groups.isdisjoint(slots):
            return
        self._slots_with_groups.difference_update(slots)
        for name in self.names():
            if slot_of_group(name) in slots:
                self._changed_names[name] = None
                self._groups.discard(name)
                self._partition_counts.pop(name, None)
                self.memberships.unload(name)
                self.configs.unload(name)
                self.pending.unload(name)
                for place in self._offset_keys(name):
                    self._uncache_offset(place)

    @property
    def is_routed_by_name(self) -> bool:
        """Whether this node knows that groups are served by their own slots' leaders.

        Requests go to the coordinator until the layout markers are committed.
        """
        return self._records.has_markers

    def names(self) -> set[str]:
        """Return the names that have a legacy definition, an offset, a membership or a config."""
        return set[str]().union(*self._name_maps)

    def sorted_names(self, prefix: str = "", after: str = "") -> Iterator[str]:
        """Yield the ``names`` with ``prefix`` above ``after``. Groups may change meanwhile."""
        start = max(prefix, f"{after}\0")
        while True:
            firsts = (names.first_name_from(start) for names in self._name_maps)
            name = min(filter(None, firsts), default=None)
            if name is None or not name.startswith(prefix):
                return
            yield name
            start = f"{name}\0"

    def take_changed_names(self) -> Iterable[str]:
        """Return the groups that were written, unloaded or loaded with members since the last call."""
        names, self._changed_names = self._changed_names, {}
        return names

    def offsets_count(self, name: str) -> int:
        """Return the number of partitions in which a group has an offset."""
        return sum(map(len, self._committed_partitions.get(name, {}).values()))

    def exists(self, name: str) -> bool:
        """Return True if ``name`` is among ``names``."""
        return any(name in names for names in self._name_maps)

    def definition(self, name: str) -> Group | None:
        """Return a group as the legacy API defined it, or None."""
        return self._groups.get(name)

    def require_capacity(self, name: str) -> None:
        """Raise RateLimited if a Kafka membership for ``name`` would exceed the node's limit.

        Groups with offsets are limited when they commit, and leave the whole limit to new groups.
        """
        names = self.memberships.names
        if name not in names and len(names) >= GROUPS_MAX + len(self._committed_partitions):
            raise _too_many_groups()

    def groups_usage(self) -> Usage:
        """Return the usage of ``GROUPS_MAX`` by the kind of group that is closest to it."""
        committed_count = len(self._committed_partitions)
        without_offsets = len(self.memberships.names) - committed_count
        others = max(without_offsets, len(self._groups), len(self.configs.names))
        return max(self._group_shares.usage(committed_count), (others, ""))

    def offsets_usage(self) -> Usage:
        """Return the usage of ``GROUP_OFFSETS_MAX``."""
        return self._offset_shares.usage(len(self._offsets))

    def metadata_usage(self) -> Usage:
        """Return the usage of ``GROUP_COMMIT_METADATA_BYTES_MAX``."""
        return self._metadata_shares.usage(self._metadata_bytes)

    def used_percent(self) -> float:
        """Return the higher usage of the limits on groups with offsets and on offsets."""
        return 100 * max(
            len(self._committed_partitions) / GROUPS_MAX, len(self._offsets) / GROUP_OFFSETS_MAX
        )

    def is_expirable(self, name: str) -> bool:
        """Return True if a group consists only of offsets, some in a topic with many of them."""
        is_in_use = (
            self._never_expires(name)
            or self.memberships.members_count(name)
            # A node without a Kafka listener has no live members, but the next leader may.
            or self.memberships.stored(name).members
        )
        return not is_in_use and any(
            100 * shares.counts[Owner("topic", topic)] >= GROUP_EXPIRY_TOPIC_PERCENT * shares.limit
            for topic in self._committed_partitions.get(name, ())
            for shares in (self._group_shares, self._offset_shares)
        )

    def _never_expires(self, name: str) -> bool:
        return name in self._groups or name in self.configs.names or name in self.pending.names

    def unused_since_ns(self, name: str, topic: str) -> int | None:
        """Return when the retention of a group's offsets in a topic began, or None if it has not.

        As in Kafka, that is when the group became empty, or else its last commit in a topic to which
        no member subscribes.
        """
        stored = self.memberships.stored(name)
        is_subscribed = topic in self.memberships.topics(name) or topic in stored.topics
        if is_subscribed or name in self.pending.names:
            return None
        # The subscriptions of other protocols, such as Kafka Connect's, are unknown.
        if stored.members and stored.protocol_type not in ("", "consumer"):
            return None
        numbers = self._committed_partitions[name][topic]
        committed_ns = max(self._offsets[name, topic, number].at_ns for number in numbers)
        return committed_ns if stored.members else max(committed_ns, stored.saved_at_ns)

    def last_used_ns(self, name: str) -> int:
        """Return the time of the latest commit or membership change of a group that has offsets."""
        committed_ns = max(self._offsets[place].at_ns for place in self._offset_keys(name))
        return max(committed_ns, self.memberships.stored(name).saved_at_ns)

    def loaded_at_ns(self, name: str) -> int | None:
        """Return when this node last loaded offsets of a group's slot, or None if it never did."""
        return self._loaded_at_ns_by_slot.get(slot_of_group(name))

    def configure(self, name: str, config: GroupConfig) -> None:
        """Replace a group's config. Raises InvalidRequest, or RateLimited at the node's limit."""
        names = self.configs.names
        if config != DEFAULT_CONFIG and name not in names and len(names) >= GROUPS_MAX:
            raise _too_many_groups()
        self.configs.put(name, config)

    def require_no_members(self, name: str) -> None:
        """Raise Conflict if Kafka consumers are using the group."""
        if self.memberships.members_count(name):
            detail = f"consumer group {name[:64]!r} has active Kafka consumers; stop them first"
            raise Conflict(detail, code="group_not_empty")

    def __iter__(self) -> Iterator[Group]:
        return iter(self._groups.values())

    def get(self, name: str) -> Group:
        """Return a group, starting a new generation if its topics have grown. Raises NotFound."""
        group = self._groups.get(name)
        if group is None:
            raise group_not_found(name)
        counts, known = self._count_partitions(group.topics), self._partition_counts.get(name)
        if known is None or any(map(gt, counts, known, strict=False)):
            # The assignment has changed. Members learn this from the generation.
            generation = group.generation + (known is not None)
            group = replace(group, generation=generation)
            self._save_group(group, tuple(map(max, counts, known or counts, strict=False)))
        return group

    def _count_partitions(self, topics: Sequence[str]) -> tuple[int, ...]:
        found = map(self._topic_lookup.topic_id_and_partitions, topics)
        # A topic that does not exist yet will start with one partition.
        return tuple(1 if topic is None else topic[1] for topic in found)

    def _write(self, name: str, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Atomically append records to a group's slot."""
        slot = slot_of_group(name)
        self._records.write_all(slot, records)
        self._mark_changed(name, slot)

    def _mark_changed(self, name: str, slot: int) -> None:
        self._changed_names[name] = None
        self.changes_count += 1
        self._slots_with_groups.add(slot)

    def _save_group(self, group: Group, counts: tuple[int, ...]) -> None:
        key = _group_key(group.name)
        records = [(key, orjson.dumps(group)), (_COUNTS_KEY_PREFIX + key[1:], orjson.dumps(counts))]
        self._write(group.name, records)
        self._groups[group.name], self._partition_counts[group.name] = group, counts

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
            raise _too_many_groups()
        content = (tuple(topics), tuple(members), metadata)
        if known is None or (known.topics, known.members, known.metadata) != content:
            group = Group(
                name=name,
                topics=content[0],
                members=content[1],
                metadata=metadata,
                generation=1 if known is None else known.generation + 1,
            )
            self._save_group(group, self._count_partitions(topics))
        return "created" if known is None else "replaced"

    def delete(self, name: str, *, force: bool = False) -> None:
        """Delete a group with its offsets and its config.

        Raises NotFound, or Conflict if it has Kafka members and ``force`` is not set.
        """
        if not self.exists(name):
            raise group_not_found(name)
        if not force:
            self.require_no_members(name)
        for place in self._offset_keys(name):
            self.delete_offset(place)
        self.pending.delete_group(name)
        self.memberships.delete(name)
        self.configs.put(name, DEFAULT_CONFIG)
        # Delete the group last, so that a retry after a crash still finds it.
        if self._groups.discard(name) is not None:
            key = _group_key(name)
            self._partition_counts.pop(name, None)
            self._write(name, [(_COUNTS_KEY_PREFIX + key[1:], None), (key, None)])

    def delete_offset(self, place: Place) -> None:
        """Delete the offset of a (group, topic, partition), if there is one."""
        if place in self._offsets:
            name, digest = place[0], _offset_digest(place)
            is_last = name in self._jumps and self.offsets_count(name) == 1
            records = [jump_record(name, None)] if is_last else []
            records += ((kind + digest, None) for kind in COMMITTED_OFFSET_KINDS)
            self._write(name, records)
            self._uncache_offset(place)

    def delete_offsets_in(self, name: str, topic: str) -> None:
        """Delete a group's offsets in a topic."""
        for number in tuple(self._committed_partitions[name][topic]):
            self.delete_offset((name, topic, number))

    def _offset_keys(self, name: str) -> list[Place]:
        by_topic = self._committed_partitions.get(name, {})
        return [(name, topic, number) for topic, numbers in by_topic.items() for number in numbers]

    def _cache_offset(self, place: Place, committed: Committed) -> None:
        name, topic, partition = place
        previous = self._offsets.get(place)
        if committed.metadata or (previous is not None and previous.metadata):
            size = len(committed.metadata.encode())
            self._count_metadata(topic, size - self._metadata_size(place))
        if previous is None:
            if (by_topic := self._committed_partitions.get(name)) is None:
                by_topic = self._committed_partitions[name] = {}
            self._offset_shares.add(Owner("topic", topic))
            if topic not in by_topic:
                self._group_shares.add(Owner("topic", topic))
                self._names_by_topic.setdefault(topic, set()).add(name)
            by_topic.setdefault(topic, set()).add(partition)
        self._offsets[place] = committed

    def _uncache_offset(self, place: Place) -> None:
        name, topic, partition = place
        self._count_metadata(topic, -self._metadata_size(place))
        del self._offsets[place]
        self._offset_shares.add(Owner("topic", topic), -1)
        by_topic = self._committed_partitions[name]
        by_topic[topic].remove(partition)
        if not by_topic[topic]:
            del by_topic[topic]
            self._group_shares.add(Owner("topic", topic), -1)
            self._names_by_topic[topic].remove(name)
            if not self._names_by_topic[topic]:
                del self._names_by_topic[topic]
        if not by_topic:
            del self._committed_partitions[name]
            self._jumps.pop(name, None)

    def _count_metadata(self, topic: str, added_bytes: int) -> None:
        if added_bytes:
            self._metadata_bytes += added_bytes
            self._metadata_shares.add(Owner("topic", topic), added_bytes)

    def _metadata_size(self, place: Place) -> int:
        return len(self._offsets[place].metadata.encode()) if place in self._offsets else 0

    def committed(self, place: Place) -> Committed:
        """Return the committed offset of a (group, topic, partition). Raises NotFound if none."""
        found = self._find_valid_offset(place)
        if found is None:
            name, topic, partition = place
            raise NotFound(
                f"consumer group {name[:64]!r} has no offset in partition {partition} of {topic[:64]!r}",
                code="offset_not_found",
            )
        return found

    def last_jump(self, name: str) -> OffsetJump | None:
        """Return the latest jump of a group's offsets, if its topic still exists."""
        jump = self._jumps.get(name)
        return jump if jump is not None and jump.topic_id == self._topic_id(jump.topic) else None

    def topics_of(self, name: str) -> tuple[str, ...]:
        """Return a group's topics, or none if it does not exist."""
        return self._groups[name].topics if name in self._groups else ()

    def committed_topics(self, group: str) -> set[str]:
        """Return the topics in which a group has an offset."""
        return set(self._committed_partitions.get(group, ()))

    def names_in_topic(self, topic: str) -> list[str]:
        """Return the groups that have an offset in a topic, or a member that subscribes to it."""
        return list({*self._names_by_topic.get(topic, ()), *self.memberships.subscribers(topic)})

    def listed_topics(self, name: str) -> set[str]:
        """Return the topics that a group's definition lists or its Kafka members subscribe to."""
        return {*self.memberships.topics(name), *self.topics_of(name)}

    def all_topics(self, name: str) -> set[str]:
        """Return the topics that a group lists, subscribes to or has an offset in."""
        return self.listed_topics(name) | self.committed_topics(name)

    def offsets_of(self, name: str) -> dict[str, dict[int, Committed]]:
        """Return a group's offsets by topic and partition, without those of deleted topics."""
        topics = sorted(self._committed_partitions.get(name, ()))
        return {topic: found for topic in topics if (found := self.offsets_in(name, topic))}

    def offsets_in(
        self, name: str, topic: str, partitions: Iterable[int] | None = None
    ) -> dict[int, Committed]:
        """Return a group's offsets in some or all partitions of a topic, unless it was deleted."""
        if not (numbers := self._committed_partitions.get(name, {}).get(topic)):
            return {}
        topic_id = self._topic_id(topic)
        # A node that is catching up cannot tell a deleted topic from one that it lacks.
        is_unsure = not topic_id and not self._topic_lookup.has_all_metadata
        offsets, valid_ids = self._offsets, (0, topic_id)
        return {
            at: one
            for at in (sorted(numbers) if partitions is None else partitions)
            if (one := offsets.get((name, topic, at))) and (one.topic_id in valid_ids or is_unsure)
        }

    def committed_in(self, group: str, topics: Container[str]) -> list[tuple[str, int, int]]:
        """Return (topic, partition, offset) for each of a group's commits in ``topics``."""
        return [
            (topic, partition, committed.offset)
            for name, topic, partition in self._offset_keys(group)
            if topic in topics
            if (committed := self._find_valid_offset((name, topic, partition))) is not None
        ]

    def _find_valid_offset(self, place: Place) -> Committed | None:
        """Return the committed offset, unless it is negative or from an earlier topic."""
        found = self._offsets.get(place)
        if found is None or found.offset < 0:
            return None
        if not found.topic_id:
            return found
        return found if self._topic_id(place[1]) in (0, found.topic_id) else None

    def _topic_id(self, name: str) -> int:
        known = self._topic_lookup.topic_id_and_partitions(name)
        return 0 if known is None else known[0]

    def _delete_offsets_of_purged_topics(self) -> None:
        """Check a few offsets in round-robin order and delete those of purged topics."""
        for place in tuple(islice(self._offsets, _OFFSETS_CHECKED_PER_CLEANUP)):
            committed = self._offsets[place]
            if committed.topic_id and not self._topic_lookup.topics.is_known(committed.topic_id):
                self.delete_offset(place)
            else:
                self._offsets.move_to_end(place)

    def reset_offset(self, place: Place, offset: int) -> Committed:
        """Set the offset of a (group, topic, partition), even backwards, in any generation.

        Raises RateLimited if too many offsets exist, and Conflict if the group has Kafka members.
        """
        name, topic, partition = place
        self.require_no_members(name)
        self.store_offsets(name, {topic: {partition: Commit(offset)}})
        return self._offsets[place]

    def store_offsets(self, name: str, offsets: Mapping[str, Mapping[int, Commit]]) -> None:
        """Append offsets by topic and partition, unconditionally. Raises RateLimited."""
        at_ns, commits = self._now_ns(), {}
        for topic, by_partition in offsets.items():
            topic_id = self._topic_id(topic)
            for at, one in by_partition.items():
                commits[name, topic, at] = Committed(
                    one.offset, at_ns, topic_id, one.metadata, one.leader_epoch
                )
        if commits:
            self.check_new_topics(name, offsets)
            self._check_offset_limits(commits)
            self._write_offsets(name, commits)

    def replace_offsets(
        self, name: str, topics: list[TopicCommits], changes: bytearray | None = None
    ) -> bool:
        """Like ``store_offsets``, but return False without a change if any limit would apply.

        Each partition must occur once, have an offset with metadata of the same size, and not jump.
        ``changes`` receives ``topic:partition=offset`` and a comma for each offset that moves.
        """
        slot, at_ns = slot_of_group(name), self._now_ns()
        prefix = key_in_slot(slot)
        found = replacements(self._offsets, name, topics, at_ns, Committed, prefix, changes)
        if found is None:
            return False
        commits, records = found
        self._records.write_prefixed(slot, records)
        self._mark_changed(name, slot)
        # No key is new, so the order stays valid. The ordered update is several times slower.
        dict.update(self._offsets, commits)
        return True

    def store_pending_offsets(
        self, name: str, producer: Producer, offsets: Mapping[str, Mapping[int, Commit]]
    ) -> None:
        """Append offsets by topic and partition that wait for a marker. Raises RateLimited."""
        earlier = self.pending.of_producer(name, producer.producer_id)
        if earlier and earlier[0].producer_epoch != producer.epoch:
            # Only a restore leaves offsets of another epoch without a marker.
            self.pending.delete(name, producer.producer_id)
        places = [(name, topic, number) for topic in offsets for number in offsets[topic]]
        # A previous coordinator's clock may have been ahead.
        earlier_ns = [one.at_ns for one in self.pending.of_group(name)]
        earlier_ns += (self._offsets[one].at_ns for one in places if one in self._offsets)
        at_ns = max(self._now_ns(), max(earlier_ns, default=0) + 1)
        pending: list[PendingOffset] = []
        for topic, commits in offsets.items():
            shared = name, producer.producer_id, producer.epoch, topic, self._topic_id(topic)
            pending += (
                PendingOffset(*shared, at, one.offset, one.metadata, one.leader_epoch, at_ns)
                for at, one in commits.items()
            )
        self.check_new_topics(name, offsets)
        self._check_offset_limits(dict(map(_as_committed, pending)))
        self.pending.add(name, pending)

    def end_transaction(
        self,
        name: str,
        producer: Producer,
        *,
        is_commit: bool,
        bumps_epoch: bool = False,
        keeps_history: bool = False,
    ) -> bool:
        """Apply or discard a transaction's offsets. Return False if it has none.

        An offset that was committed later stays. ``keeps_history`` also stores the replaced ones.
        """
        pending = self.pending.of_producer(name, producer.producer_id)
        if not pending or pending[0].producer_epoch > producer.epoch:
            return False
        if is_commit and pending[0].producer_epoch == producer.epoch:
            commits = {
                place: one
                for place, one in map(_as_committed, pending)
                if place not in self._offsets or self._offsets[place].at_ns < one.at_ns
            }
            if commits:
                history = [
                    self._history_record(place, producer, 0 if bumps_epoch else one.at_ns)
                    for place, one in (commits.items() if keeps_history else ())
                ]
                self._write_offsets(name, commits, history)
                self.history_count += len(history)
        self.pending.delete(name, producer.producer_id)
        return True

    def _history_record(
        self, place: Place, producer: Producer, started_ns: int
    ) -> tuple[bytes, bytes]:
        known = self._offsets.get(place)
        records = () if known is None else offset_records({place: known}, {})
        previous = {key[:1]: value for key, value in records if value is not None}
        replaced = ReplacedOffset(producer.producer_id, producer.epoch, started_ns, previous)
        key = HISTORY_KEY.pack(OFFSET_HISTORY_KIND, _offset_digest(place), self._now_ns())
        return key, msgpack.encode(replaced)

    def _write_offsets(
        self,
        name: str,
        commits: dict[Place, Committed],
        history: Sequence[tuple[bytes, bytes]] = (),
    ) -> None:
        jump = self._find_jump(commits)
        jumps = () if jump is None else [jump_record(name, jump)]
        self._write(name, [*jumps, *history, *offset_records(commits, self._offsets)])
        for place, committed in commits.items():
            self._cache_offset(place, committed)
        if jump is not None:
            self._jumps[name] = jump

    def _find_jump(self, commits: Mapping[Place, Committed]) -> OffsetJump | None:
        for place, new in commits.items():
            old = self._offsets.get(place)
            if old is not None and is_jump(old.offset, new.offset) and old.topic_id == new.topic_id:
                return OffsetJump(place[1], new.topic_id, place[2], old.offset, new.at_ns)
        return None

    def check_new_topics(self, name: str, topics: Collection[str]) -> None:
        """Raise RateLimited if offsets in ``topics`` would make too many groups or group topics."""
        known = self._committed_partitions.get(name, {})
        if not (added_count := len(set(topics).difference(known))):
            return
        for topic in () if known else topics:
            self._group_shares.require(Owner("topic", topic), len(self._committed_partitions))
        if len(known) + added_count > SUBSCRIPTION_TOPICS_MAX:
            for topic in [topic for topic in known if not self.offsets_in(name, topic)]:
                self.delete_offsets_in(name, topic)
        if len(known) + added_count > SUBSCRIPTION_TOPICS_MAX:
            raise RateLimited(
                f"consumer group {name[:64]!r} would have offsets in more than "
                f"{SUBSCRIPTION_TOPICS_MAX} topics; delete some or use another group"
            )

    def _check_offset_limits(self, commits: Mapping[Place, Committed]) -> None:
        if new_topics := [place[1] for place in commits if place not in self._offsets]:
            for _ in new_topics if self._topic_lookup.has_all_metadata else ():
                self._delete_offsets_of_purged_topics()
            for topic in dict.fromkeys(new_topics):
                self._offset_shares.require(
                    Owner("topic", topic), len(self._offsets), len(new_topics)
                )
        if not any(map(_metadata_of, commits.values())):
            return
        added_bytes = sum(
            len(one.metadata.encode()) - self._metadata_size(at) for at, one in commits.items()
        )
        if added_bytes > 0:
            for topic in {topic for _, topic, _ in commits}:
                self._metadata_shares.require(
                    Owner("topic", topic), self._metadata_bytes, added_bytes
                )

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
        known = self._find_valid_offset(place)
        return (
            known
            if known is not None and known.offset >= offset
            else self.reset_offset(place, offset)
        )


def group_not_found(name: str) -> NotFound:
    """Return the error for a group that does not exist."""
    return NotFound(f"consumer group {name[:64]!r} does not exist", code="group_not_found")


def _too_many_groups() -> RateLimited:
    return RateLimited(f"{GROUPS_MAX} consumer groups exist; delete one first")


def is_group(key: bytes) -> bool:
    """Return True if ``key`` belongs to a group record."""
    return key[:1] == _GROUP_KEY_PREFIX


def read_group(value: bytes) -> Group:
    """Decode a group record."""
    return msgspec.convert(orjson.loads(value), prepared(Group))


def group_slots(records: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Map the key of each group and offset record to the slot that should store it."""
    slots: dict[bytes, int] = {}
    for key, value in records.items():
        if is_group(key):
            if (group := decode_or_log("group", key, value, read_group)) is not None:
                slots[key] = slots[_COUNTS_KEY_PREFIX + key[1:]] = slot_of_group(group.name)
        elif key[:1] in (_OFFSET_KEY_PREFIX, _NEGATIVE_OFFSET_KEY_PREFIX):
            if (offset := decode_or_log("offset", key, value, _decode_offset)) is None:
                continue
            slot = slot_of_group(offset[0])
            slots |= {kind + key[1:]: slot for kind in COMMITTED_OFFSET_KINDS}
        elif is_membership(key):
            slots[key] = slot_of_membership(key)
    return slots


def _as_committed(pending: PendingOffset) -> tuple[Place, Committed]:
    committed = Committed(
        pending.offset, pending.at_ns, pending.topic_id, pending.metadata, pending.leader_epoch
    )
    return (pending.group, pending.topic, pending.partition), committed


def _group_key(name: str) -> bytes:
    return _GROUP_KEY_PREFIX + xxhash.xxh3_64_digest(name.encode())


def _offset_digest(place: Place) -> bytes:
    return xxhash.xxh3_128_digest(orjson.dumps(place))


def _read_optional[T](
    found: Mapping[bytes, bytes], key: bytes, decode: Callable[[bytes], T], default: bytes
) -> T:
    """Decode a record that adds to another one, or ``default`` if it is absent or invalid."""
    return decode_or_log("group", key, found.get(key, default), decode) or decode(default)


def _read_offset(found: Mapping[bytes, bytes], digest: bytes) -> tuple[Place, Committed] | None:
    if (key := _OFFSET_KEY_PREFIX + digest) not in found:
        key = _NEGATIVE_OFFSET_KEY_PREFIX + digest
    if (fields := decode_or_log("offset", key, found[key], _decode_offset)) is None:
        return None
    name, topic, partition, offset, at_ns = fields
    topic_id, topic_ns = _read_optional(
        found, _TOPIC_ID_KEY_PREFIX + digest, _TOPIC_ID_VALUE_FORMAT.unpack, _NO_TOPIC_ID_VALUE
    )
    metadata_ns, metadata = _read_optional(
        found, _METADATA_KEY_PREFIX + digest, _decode_metadata, b'[-1,""]'
    )
    leader_epoch, epoch_ns = _read_optional(
        found, _LEADER_EPOCH_KEY_PREFIX + digest, _EPOCH_VALUE_FORMAT.unpack, _NO_EPOCH_VALUE
    )
    # Older versions rewrote only some of the records, so the others may be stale.
    return (name, topic, partition), Committed(
        offset,
        at_ns,
        topic_id if topic_ns == at_ns else 0,
        metadata if metadata_ns == at_ns else "",
        leader_epoch if epoch_ns == at_ns else -1,
    )
