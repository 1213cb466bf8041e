"""The consumer groups that this node serves, and the operations that span their tables.

- An HTTP commit must carry the current generation. It never moves back or past the readable end.
- A reset needs no generation and may set any offset, unless the group has Kafka members.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from sprawl._native import Engine
from sprawl.delivery.groups.configs import (
    DEFAULT_CONFIG,
    GroupConfig,
    GroupConfigs,
)
from sprawl.delivery.groups.definitions import GroupDefinitions, definition_slots
from sprawl.delivery.groups.memberships import Memberships, is_membership, slot_of_membership
from sprawl.delivery.groups.names import group_not_found, slot_of_group, too_many_groups
from sprawl.delivery.groups.offset_format import Committed, Place, offset_slots
from sprawl.delivery.groups.offsets import Commit, CommittedOffsets
from sprawl.delivery.groups.pending_offsets import PendingOffsets
from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.records import Records
from sprawl.errors import Conflict, InvalidRequest
from sprawl.limits import (
    GROUPS_MAX,
)
from sprawl.metrics.limit_usage import Usage


class Groups:
    """The tables of the groups in the slots that this node serves. A group may be in any of them."""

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

    def __init__(self, records: Records, engine: Engine, *, now_ns: Callable[[], int]) -> None:
        self.writer: Final = GroupWriter(records)
        self.definitions: Final = GroupDefinitions(self.writer, engine)
        self.memberships: Final = Memberships(self.writer, now_ns)
        self.configs: Final = GroupConfigs(self.writer)
        self.pending: Final = PendingOffsets(self.writer)
        self.offsets: Final = CommittedOffsets(self.writer, self.pending, engine, now_ns)
        self._tables: Final = (
            self.definitions,
            self.memberships,
            self.configs,
            self.pending,
            self.offsets,
        )

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's groups and offsets."""
        self.writer.changes_count += 1
        self.writer.used_slots.add(slot)
        self.definitions.load(found)
        self.offsets.load(slot, found)
        self.pending.load(found)
        self.configs.load(found)
        self.writer.changed_names.update(dict.fromkeys(self.memberships.load(found)))

    def unload(self, slots: Collection[int]) -> None:
        """Unload the groups and offsets of slots that moved to another node."""
        if self.writer.used_slots.isdisjoint(slots):
            return
        self.writer.used_slots.difference_update(slots)
        for name in self.names():
            if slot_of_group(name) in slots:
                self.writer.changed_names[name] = None
                for table in self._tables:
                    table.unload(name)

    def delete(self, name: str, *, force: bool = False) -> None:
        """Delete a group with its offsets and its config.

        Raises NotFound, or Conflict if it has Kafka members and ``force`` is not set.
        """
        if not self.exists(name):
            raise group_not_found(name)
        if not force:
            self.require_no_members(name)
        self.offsets.delete_group(name)
        self.pending.delete_group(name)
        self.memberships.delete(name)
        self.configs.put(name, DEFAULT_CONFIG)
        # Delete the definition last, so that a retry after a crash still finds the group.
        self.definitions.delete(name)

    @property
    def is_routed_by_name(self) -> bool:
        """Whether this node knows that groups are served by their own slots' leaders.

        Requests go to the coordinator until the layout markers are committed.
        """
        return self.writer.records.has_markers

    def names(self) -> set[str]:
        """Return the names that have a legacy definition, an offset, a membership or a config."""
        return set[str]().union(*(table.names for table in self._tables))

    def sorted_names(self, prefix: str = "", after: str = "") -> Iterator[str]:
        """Yield the ``names`` with ``prefix`` above ``after``. Groups may change meanwhile."""
        start = max(prefix, f"{after}\0")
        while True:
            firsts = (table.names.first_name_from(start) for table in self._tables)
            name = min(filter(None, firsts), default=None)
            if name is None or not name.startswith(prefix):
                return
            yield name
            start = f"{name}\0"

    def exists(self, name: str) -> bool:
        """Return True if ``name`` is among ``names``."""
        return any(name in table.names for table in self._tables)

    def require_capacity(self, name: str) -> None:
        """Raise RateLimited if a Kafka membership for ``name`` would exceed the node's limit.

        Groups with offsets are limited when they commit, and leave the whole limit to new groups.
        """
        names = self.memberships.names
        if name not in names and len(names) >= GROUPS_MAX + len(self.offsets.names):
            raise too_many_groups()

    def groups_usage(self) -> Usage:
        """Return the usage of ``GROUPS_MAX`` by the kind of group that is closest to it."""
        committed_count = len(self.offsets.names)
        without_offsets = len(self.memberships.names) - committed_count
        others = max(without_offsets, len(self.definitions.names), len(self.configs.names))
        return max(self.offsets.group_shares.usage(committed_count), (others, ""))

    def configure(self, name: str, config: GroupConfig) -> None:
        """Replace a group's config. Raises InvalidRequest, or RateLimited at the node's limit."""
        names = self.configs.names
        if config != DEFAULT_CONFIG and name not in names and len(names) >= GROUPS_MAX:
            raise too_many_groups()
        self.configs.put(name, config)

    def require_no_members(self, name: str) -> None:
        """Raise Conflict if Kafka consumers are using the group."""
        if self.memberships.members_count(name):
            detail = f"consumer group {name[:64]!r} has active Kafka consumers; stop them first"
            raise Conflict(detail, code="group_not_empty")

    def names_in_topic(self, topic: str) -> list[str]:
        """Return the groups that have an offset in a topic, or a member that subscribes to it."""
        return list(
            {*self.offsets.names_by_topic.get(topic, ()), *self.memberships.subscribers(topic)}
        )

    def listed_topics(self, name: str) -> set[str]:
        """Return the topics that a group's definition lists or its Kafka members subscribe to."""
        return {*self.memberships.topics(name), *self.definitions.topics_of(name)}

    def all_topics(self, name: str) -> set[str]:
        """Return the topics that a group lists, subscribes to or has an offset in."""
        return self.listed_topics(name) | self.offsets.topics(name)

    def reset_offset(self, place: Place, offset: int) -> Committed:
        """Set the offset of a (group, topic, partition), even backwards, in any generation.

        Raises RateLimited if too many offsets exist, and Conflict if the group has Kafka members.
        """
        name, topic, partition = place
        self.require_no_members(name)
        self.offsets.store(name, {topic: {partition: Commit(offset)}})
        return self.offsets.by_place[place]

    def commit(self, place: Place, offset: int, generation: int, end: int) -> Committed:
        """Advance the offset of a (group, topic, partition). A lower offset has no effect.

        Raises Conflict for a wrong generation, NotFound for an unknown group, and InvalidRequest if
        ``offset`` is past ``end``, the partition's readable end.
        """
        group = self.definitions.get(place[0])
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
        known = self.offsets.find_valid(place)
        return (
            known
            if known is not None and known.offset >= offset
            else self.reset_offset(place, offset)
        )


def group_slots(records: Mapping[bytes, bytes]) -> dict[bytes, int]:
    """Map the key of each group and offset record to the slot that should store it."""
    memberships = {key: slot_of_membership(key) for key in filter(is_membership, records)}
    return definition_slots(records) | offset_slots(records) | memberships
