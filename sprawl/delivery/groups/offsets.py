"""The committed offsets of consumer groups, which HTTP and Kafka clients share.

An offset does not carry over to a recreated topic with the same name.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct, msgpack

from sprawl._hot.offset_records import is_jump, offset_records, replacements
from sprawl._native import Engine
from sprawl.delivery.groups.jumps import OffsetJump, jump_record, read_jumps
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.groups.offset_format import Committed, Place, offset_digest, read_offsets
from sprawl.delivery.groups.pending_offsets import PendingOffset, PendingOffsets
from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.name_map import NameMap
from sprawl.delivery.state.records import key_in_slot
from sprawl.delivery.transactions.records import Producer
from sprawl.errors import NotFound, RateLimited
from sprawl.limits import (
    GROUP_COMMIT_METADATA_BYTES_MAX,
    GROUP_EXPIRY_TOPIC_PERCENT,
    GROUP_OFFSETS_MAX,
    GROUPS_MAX,
    SUBSCRIPTION_TOPICS_MAX,
)
from sprawl.log.checkpoint.kinds import COMMITTED_OFFSET_KINDS, OFFSET_HISTORY_KIND
from sprawl.log.checkpoint.offset_history import HISTORY_KEY, ReplacedOffset
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import FairShare, Owner

_OFFSETS_CHECKED_PER_CLEANUP: Final = 8
_metadata_of: Final = attrgetter("metadata")

TopicCommits = tuple[str, tuple[int, int], tuple[tuple[Any, ...], ...]]
"""A topic's name, its id and partition count, and the rows of an OffsetCommit request.

A row has a partition, an offset, optionally a leader epoch, and metadata or None.
"""


class Commit(Struct, frozen=True, gc=False):
    """An offset commit for one partition."""

    offset: int
    metadata: str = ""
    leader_epoch: int = -1


class CommittedOffsets:
    """The offsets in the slots that this node serves, within the node's limits."""

    def __init__(
        self,
        writer: GroupWriter,
        pending: PendingOffsets,
        engine: Engine,
        now_ns: Callable[[], int],
    ) -> None:
        # A plain dict would scan its deleted entries whenever the cleanup takes the first ones.
        self.by_place: Final[OrderedDict[Place, Committed]] = OrderedDict()
        self.names: Final[NameMap[dict[str, set[int]]]] = NameMap()
        """The partitions that have an offset, by group and topic."""
        self.names_by_topic: Final[dict[str, set[str]]] = {}
        self.history_count = 0
        """The number of offset history records that this node has written."""
        # A commit needs no membership, so it has no credential and counts against its topic.
        self.group_shares: Final = FairShare(GROUPS_MAX, "consumer groups")
        self._offset_shares: Final = FairShare(GROUP_OFFSETS_MAX, "committed offsets")
        self._metadata_shares: Final = FairShare(
            GROUP_COMMIT_METADATA_BYTES_MAX, "bytes of commit metadata"
        )
        self._metadata_bytes = 0
        self._jumps: Final[dict[str, OffsetJump]] = {}
        self._loaded_at_ns_by_slot: Final[dict[int, int]] = {}
        self._writer: Final = writer
        self._pending: Final = pending
        self._engine: Final = engine
        self._now_ns = now_ns

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load the offsets among a slot's records."""
        now_ns = self._now_ns()
        for place, committed in read_offsets(found):
            self._cache_offset(place, committed)
            self._loaded_at_ns_by_slot[slot] = now_ns
        self._jumps.update(read_jumps(found, self.names))

    def unload(self, name: str) -> None:
        """Drop a group's offsets from memory."""
        for place in self._offset_keys(name):
            self._uncache_offset(place)

    def count(self, name: str) -> int:
        """Return the number of partitions in which a group has an offset."""
        return sum(map(len, self.names.get(name, {}).values()))

    def usage(self) -> Usage:
        """Return the usage of ``GROUP_OFFSETS_MAX``."""
        return self._offset_shares.usage(len(self.by_place))

    def metadata_usage(self) -> Usage:
        """Return the usage of ``GROUP_COMMIT_METADATA_BYTES_MAX``."""
        return self._metadata_shares.usage(self._metadata_bytes)

    def used_percent(self) -> float:
        """Return the higher usage of the limits on groups with offsets and on offsets."""
        return 100 * max(len(self.names) / GROUPS_MAX, len(self.by_place) / GROUP_OFFSETS_MAX)

    def loaded_at_ns(self, name: str) -> int | None:
        """Return when this node last loaded offsets of a group's slot, or None if it never did."""
        return self._loaded_at_ns_by_slot.get(slot_of_group(name))

    def last_commit_ns(self, name: str, topic: str) -> int:
        """Return the time of a group's latest commit in a topic in which it has offsets."""
        return max(self.by_place[name, topic, at].at_ns for at in self.names[name][topic])

    def is_in_large_topic(self, name: str) -> bool:
        """Return True if a group has offsets in a topic with many groups or offsets."""
        return any(
            100 * shares.counts[Owner("topic", topic)] >= GROUP_EXPIRY_TOPIC_PERCENT * shares.limit
            for topic in self.names.get(name, ())
            for shares in (self.group_shares, self._offset_shares)
        )

    def committed(self, place: Place) -> Committed:
        """Return the committed offset of a (group, topic, partition). Raises NotFound if none."""
        found = self.find_valid(place)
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

    def topics(self, group: str) -> set[str]:
        """Return the topics in which a group has an offset."""
        return set(self.names.get(group, ()))

    def of_group(self, name: str) -> dict[str, dict[int, Committed]]:
        """Return a group's offsets by topic and partition, without those of deleted topics."""
        topics = sorted(self.names.get(name, ()))
        return {topic: found for topic in topics if (found := self.in_topic(name, topic))}

    def in_topic(
        self, name: str, topic: str, partitions: Iterable[int] | None = None
    ) -> dict[int, Committed]:
        """Return a group's offsets in some or all partitions of a topic, unless it was deleted."""
        if not (numbers := self.names.get(name, {}).get(topic)):
            return {}
        topic_id = self._topic_id(topic)
        # A node that is catching up cannot tell a deleted topic from one that it lacks.
        is_unsure = not topic_id and not self._engine.has_all_metadata
        offsets, valid_ids = self.by_place, (0, topic_id)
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
            if (committed := self.find_valid((name, topic, partition))) is not None
        ]

    def find_valid(self, place: Place) -> Committed | None:
        """Return the committed offset, unless it is negative or from an earlier topic."""
        found = self.by_place.get(place)
        if found is None or found.offset < 0:
            return None
        if not found.topic_id:
            return found
        return found if self._topic_id(place[1]) in (0, found.topic_id) else None

    def store(self, name: str, offsets: Mapping[str, Mapping[int, Commit]]) -> None:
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

    def replace(
        self, name: str, topics: list[TopicCommits], changes: bytearray | None = None
    ) -> bool:
        """Like ``store``, but return False without a change if any limit would apply.

        Each partition must occur once, have an offset with metadata of the same size, and not jump.
        ``changes`` receives ``topic:partition=offset`` and a comma for each offset that moves.
        """
        slot, at_ns = slot_of_group(name), self._now_ns()
        prefix = key_in_slot(slot)
        found = replacements(self.by_place, name, topics, at_ns, Committed, prefix, changes)
        if found is None:
            return False
        commits, records = found
        self._writer.records.write_prefixed(slot, records)
        self._writer.mark_changed(name, slot)
        # No key is new, so the order stays valid. The ordered update is several times slower.
        dict.update(self.by_place, commits)
        return True

    def store_pending(
        self, name: str, producer: Producer, offsets: Mapping[str, Mapping[int, Commit]]
    ) -> None:
        """Append offsets by topic and partition that wait for a marker. Raises RateLimited."""
        earlier = self._pending.of_producer(name, producer.producer_id)
        if earlier and earlier[0].producer_epoch != producer.epoch:
            # Only a restore leaves offsets of another epoch without a marker.
            self._pending.delete(name, producer.producer_id)
        places = [(name, topic, number) for topic in offsets for number in offsets[topic]]
        # A previous coordinator's clock may have been ahead.
        earlier_ns = [one.at_ns for one in self._pending.of_group(name)]
        earlier_ns += (self.by_place[one].at_ns for one in places if one in self.by_place)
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
        self._pending.add(name, pending)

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
        pending = self._pending.of_producer(name, producer.producer_id)
        if not pending or pending[0].producer_epoch > producer.epoch:
            return False
        if is_commit and pending[0].producer_epoch == producer.epoch:
            commits = {
                place: one
                for place, one in map(_as_committed, pending)
                if place not in self.by_place or self.by_place[place].at_ns < one.at_ns
            }
            if commits:
                history = [
                    self._history_record(place, producer, 0 if bumps_epoch else one.at_ns)
                    for place, one in (commits.items() if keeps_history else ())
                ]
                self._write_offsets(name, commits, history)
                self.history_count += len(history)
        self._pending.delete(name, producer.producer_id)
        return True

    def check_new_topics(self, name: str, topics: Collection[str]) -> None:
        """Raise RateLimited if offsets in ``topics`` would make too many groups or group topics."""
        known = self.names.get(name, {})
        if not (added_count := len(set(topics).difference(known))):
            return
        for topic in () if known else topics:
            self.group_shares.require(Owner("topic", topic), len(self.names))
        if len(known) + added_count > SUBSCRIPTION_TOPICS_MAX:
            for topic in [topic for topic in known if not self.in_topic(name, topic)]:
                self.delete_in(name, topic)
        if len(known) + added_count > SUBSCRIPTION_TOPICS_MAX:
            raise RateLimited(
                f"consumer group {name[:64]!r} would have offsets in more than "
                f"{SUBSCRIPTION_TOPICS_MAX} topics; delete some or use another group"
            )

    def delete(self, place: Place) -> None:
        """Delete the offset of a (group, topic, partition), if there is one."""
        if place in self.by_place:
            name, digest = place[0], offset_digest(place)
            is_last = name in self._jumps and self.count(name) == 1
            records = [jump_record(name, None)] if is_last else []
            records += ((kind + digest, None) for kind in COMMITTED_OFFSET_KINDS)
            self._writer.write(name, records)
            self._uncache_offset(place)

    def delete_in(self, name: str, topic: str) -> None:
        """Delete a group's offsets in a topic."""
        for number in tuple(self.names[name][topic]):
            self.delete((name, topic, number))

    def delete_group(self, name: str) -> None:
        """Delete all offsets of a group."""
        for place in self._offset_keys(name):
            self.delete(place)

    def _history_record(
        self, place: Place, producer: Producer, started_ns: int
    ) -> tuple[bytes, bytes]:
        known = self.by_place.get(place)
        records = () if known is None else offset_records({place: known}, {})
        previous = {key[:1]: value for key, value in records if value is not None}
        replaced = ReplacedOffset(producer.producer_id, producer.epoch, started_ns, previous)
        key = HISTORY_KEY.pack(OFFSET_HISTORY_KIND, offset_digest(place), self._now_ns())
        return key, msgpack.encode(replaced)

    def _write_offsets(
        self,
        name: str,
        commits: dict[Place, Committed],
        history: Sequence[tuple[bytes, bytes]] = (),
    ) -> None:
        jump = self._find_jump(commits)
        jumps = () if jump is None else [jump_record(name, jump)]
        self._writer.write(name, [*jumps, *history, *offset_records(commits, self.by_place)])
        for place, committed in commits.items():
            self._cache_offset(place, committed)
        if jump is not None:
            self._jumps[name] = jump

    def _find_jump(self, commits: Mapping[Place, Committed]) -> OffsetJump | None:
        for place, new in commits.items():
            old = self.by_place.get(place)
            if old is not None and is_jump(old.offset, new.offset) and old.topic_id == new.topic_id:
                return OffsetJump(place[1], new.topic_id, place[2], old.offset, new.at_ns)
        return None

    def _check_offset_limits(self, commits: Mapping[Place, Committed]) -> None:
        if new_topics := [place[1] for place in commits if place not in self.by_place]:
            for _ in new_topics if self._engine.has_all_metadata else ():
                self._delete_offsets_of_purged_topics()
            for topic in dict.fromkeys(new_topics):
                self._offset_shares.require(
                    Owner("topic", topic), len(self.by_place), len(new_topics)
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

    def _delete_offsets_of_purged_topics(self) -> None:
        """Check a few offsets in round-robin order and delete those of purged topics."""
        for place in tuple(islice(self.by_place, _OFFSETS_CHECKED_PER_CLEANUP)):
            committed = self.by_place[place]
            if committed.topic_id and not self._engine.topics.is_known(committed.topic_id):
                self.delete(place)
            else:
                self.by_place.move_to_end(place)

    def _topic_id(self, name: str) -> int:
        known = self._engine.topic_id_and_partitions(name)
        return 0 if known is None else known[0]

    def _offset_keys(self, name: str) -> list[Place]:
        by_topic = self.names.get(name, {})
        return [(name, topic, number) for topic, numbers in by_topic.items() for number in numbers]

    def _cache_offset(self, place: Place, committed: Committed) -> None:
        name, topic, partition = place
        previous = self.by_place.get(place)
        if committed.metadata or (previous is not None and previous.metadata):
            size = len(committed.metadata.encode())
            self._count_metadata(topic, size - self._metadata_size(place))
        if previous is None:
            if (by_topic := self.names.get(name)) is None:
                by_topic = self.names[name] = {}
            self._offset_shares.add(Owner("topic", topic))
            if topic not in by_topic:
                self.group_shares.add(Owner("topic", topic))
                self.names_by_topic.setdefault(topic, set()).add(name)
            by_topic.setdefault(topic, set()).add(partition)
        self.by_place[place] = committed

    def _uncache_offset(self, place: Place) -> None:
        name, topic, partition = place
        self._count_metadata(topic, -self._metadata_size(place))
        del self.by_place[place]
        self._offset_shares.add(Owner("topic", topic), -1)
        by_topic = self.names[name]
        by_topic[topic].remove(partition)
        if not by_topic[topic]:
            del by_topic[topic]
            self.group_shares.add(Owner("topic", topic), -1)
            self.names_by_topic[topic].remove(name)
            if not self.names_by_topic[topic]:
                del self.names_by_topic[topic]
        if not by_topic:
            del self.names[name]
            self._jumps.pop(name, None)

    def _count_metadata(self, topic: str, added_bytes: int) -> None:
        if added_bytes:
            self._metadata_bytes += added_bytes
            self._metadata_shares.add(Owner("topic", topic), added_bytes)

    def _metadata_size(self, place: Place) -> int:
        return len(self.by_place[place].metadata.encode()) if place in self.by_place else 0


def _as_committed(pending: PendingOffset) -> tuple[Place, Committed]:
    committed = Committed(
        pending.offset, pending.at_ns, pending.topic_id, pending.metadata, pending.leader_epoch
    )
    return (pending.group, pending.topic, pending.partition), committed
