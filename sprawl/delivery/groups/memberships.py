"""Store the members of Kafka consumer groups, so that a failover needs no rebalance.

A snapshot is compressed MessagePack, split over records that are appended atomically.
"""

import logging
import struct
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol

import xxhash
from msgspec import DecodeError, Struct, field, msgpack, structs

from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.groups.writer import GroupWriter
from sprawl.delivery.state.name_map import NameMap
from sprawl.limits import TOPIC_STATE_BYTES_MAX
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_log: Final = logging.getLogger("sprawl.delivery")

_RECORD_KEY_PREFIX: Final = kind_code("GROUP_MEMBERS")
# Prefix, slot, hash of the group name, chunk number.
_CHUNK_KEY_FORMAT: Final = struct.Struct(">cH13sB")
# The log appends up to 1 MiB of records atomically.
_CHUNKS_MAX: Final = 16

GroupState = Literal["Empty", "PreparingRebalance", "CompletingRebalance", "Reconciling", "Stable"]
GroupType = Literal["classic", "consumer"]
"""The rebalance protocol of a group, as in the ``group.protocol`` setting of clients."""


class TopicMetadata(NamedTuple):
    """The topic metadata that an assignment uses. A recreated topic has another id."""

    topic_id: int
    partitions_count: int


class Partition(NamedTuple):
    """A partition that the coordinator assigns."""

    topic: str
    topic_id: int
    number: int


class Subscription(Struct, frozen=True, omit_defaults=True):
    """The subscription of a member that uses the consumer protocol."""

    names: frozenset[str] = frozenset()
    regex: str = ""
    assignor: str = ""
    rack_id: str | None = None


class Member(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A group member.

    A classic member has ``protocols``, which maps its assignors to their metadata, preferred first,
    and an ``assignment``. The fields from ``subscription`` on belong to the consumer protocol. A
    classic member of a consumer group has those instead of the ``assignment``.
    """

    member_id: str
    instance_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    session_timeout_s: float
    rebalance_timeout_s: float
    protocols: dict[str, bytes] = {}
    topics: frozenset[str] = frozenset()
    """The topics that it subscribes to and may read."""
    assignment: bytes = b""
    user: str = ""
    """The name of the credential that it joined with, if authentication is on."""
    subscription: Subscription = Subscription()
    epoch: int = 0
    previous_epoch: int = 0
    target: frozenset[Partition] = frozenset()
    """The partitions that the assignor chose for it."""
    assigned: frozenset[Partition] = frozenset()
    """The partitions that it may consume."""
    revoking: frozenset[Partition] = frozenset()
    """The partitions that it must give up, and has not confirmed yet."""


class Membership(Struct, frozen=True):
    """A snapshot of a group's generation, or group epoch, and members."""

    name: str
    state: GroupState = "Empty"
    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    members: tuple[Member, ...] = ()
    owner_credential: str = field(default="", name="owner")
    """The credential of the first member or of the first write."""
    group_type: GroupType = "classic"
    topic_metadata: dict[str, TopicMetadata] | None = None
    """The subscribed topics that existed when the generation started, or None if unknown."""
    saved_at_ns: int = 0
    """When it was stored, or 0 if unknown. An empty group has had no members since then."""

    @property
    def topics(self) -> set[str]:
        """The topics that any member subscribes to."""
        return set[str]().union(*(member.topics for member in self.members))

    def without_members(self) -> Membership:
        """Return the snapshot of an empty group in the same generation."""
        return structs.replace(
            self, state="Empty", protocol="", leader_id="", members=(), topic_metadata=None
        )


class ActiveGroup(Protocol):
    """The state machine of a group. Only ``snapshot`` takes longer with more members."""

    @property
    def members_count(self) -> int:
        """The number of members."""

    @property
    def topics(self) -> Collection[str]:
        """The topics that any member subscribes to."""

    def snapshot(self) -> Membership:
        """Return the state from which another coordinator can resume."""


class Coordinator(Protocol):
    """Runs the membership protocol. It exists only on a node with a Kafka listener."""

    def load(self, stored: Membership) -> None:
        """Resume a group whose slot this node now serves."""

    def unload(self, name: str) -> None:
        """Stop coordinating a group that was deleted or has moved to another node."""

    def active_group(self, name: str) -> ActiveGroup | None:
        """Return a group's state machine, or None if it is inactive."""

    def set_owner(self, name: str, owner: str) -> None:
        """Set and store the owner of a group."""


class Memberships:
    """The membership snapshots in the slots that this node serves."""

    def __init__(self, writer: GroupWriter, now_ns: Callable[[], int]) -> None:
        self._write: Final = writer.write
        self._now_ns: Final = now_ns
        self.names: Final[NameMap[Membership]] = NameMap()
        self._chunk_counts: Final[dict[str, int]] = {}
        self._names_by_topic: Final[dict[str, set[str]]] = {}
        self._coordinator: Coordinator | None = None

    def attach(self, coordinator: Coordinator) -> None:
        """Pass all current and future groups to ``coordinator``."""
        self._coordinator = coordinator
        for stored in tuple(self.names.values()):
            coordinator.load(stored)

    def stored(self, name: str) -> Membership:
        """Return a group's latest snapshot, or that of a new group."""
        return self.names.get(name) or Membership(name)

    def current(self, name: str) -> Membership:
        """Return a group's live state. Without a coordinator, no member can be connected."""
        group = self._active_group(name)
        return self.stored(name).without_members() if group is None else group.snapshot()

    def members_count(self, name: str) -> int:
        """Return the number of a group's live members."""
        return 0 if (group := self._active_group(name)) is None else group.members_count

    def topics(self, name: str) -> Collection[str]:
        """Return the topics that a group's live members subscribe to."""
        return () if (group := self._active_group(name)) is None else group.topics

    def subscribers(self, topic: str) -> Collection[str]:
        """Return the groups whose snapshot has a member that subscribes to a topic."""
        return self._names_by_topic.get(topic, ())

    def _cache(self, membership: Membership) -> None:
        self._unindex(membership.name)
        self.names[membership.name] = membership
        for topic in membership.topics:
            self._names_by_topic.setdefault(topic, set()).add(membership.name)

    def _unindex(self, name: str) -> None:
        for topic in self.stored(name).topics:
            self._names_by_topic[topic].remove(name)
            if not self._names_by_topic[topic]:
                del self._names_by_topic[topic]

    def _active_group(self, name: str) -> ActiveGroup | None:
        return None if self._coordinator is None else self._coordinator.active_group(name)

    def load(self, found: Mapping[bytes, bytes]) -> list[str]:
        """Load the snapshots in newly acquired slots, and return the groups that have members."""
        running = []
        by_group: dict[bytes, list[bytes]] = {}
        for key in sorted(filter(is_membership, found)):
            by_group.setdefault(key[:-1], []).append(found[key])
        for chunks in by_group.values():
            try:
                stored = msgpack.decode(
                    zlib.decompress(b"".join(chunks)), type=prepared(Membership)
                )
            except (zlib.error, DecodeError, UnicodeDecodeError) as error:
                _log.warning("Ignoring a corrupt group snapshot; members will rejoin: %s", error)
                continue
            self._cache(stored)
            self._chunk_counts[stored.name] = len(chunks)
            if self._coordinator is not None:
                self._coordinator.load(stored)
            if stored.members:
                running.append(stored.name)
        return running

    def unload(self, name: str) -> None:
        """Drop a group from memory."""
        self._unindex(name)
        self.names.discard(name)
        self._chunk_counts.pop(name, None)
        if self._coordinator is not None:
            self._coordinator.unload(name)

    def save(self, membership: Membership) -> None:
        """Append a snapshot. One that is too large omits the members, which rejoin on failover."""
        membership = structs.replace(membership, saved_at_ns=self._now_ns())
        chunks = _encode(membership)
        if len(chunks) > _CHUNKS_MAX:
            chunks = _encode(membership.without_members())
        self._replace_chunks(membership.name, chunks)
        self._cache(membership)

    def set_owner(self, name: str, owner: str) -> None:
        """Set and store the owner of a group, whether or not this node has a Kafka listener."""
        if self._coordinator is None:
            self.save(structs.replace(self.stored(name), owner_credential=owner))
        else:
            self._coordinator.set_owner(name, owner)

    def is_idle(self, name: str) -> bool:
        """Return True if a group has a snapshot without members, and no state machine."""
        stored = self.names.get(name)
        return stored is not None and not stored.members and self._active_group(name) is None

    def delete(self, name: str) -> None:
        """Delete a group's snapshot, if it has one."""
        if name in self.names:
            self._replace_chunks(name, [])
        self.unload(name)

    def _replace_chunks(self, name: str, chunks: Sequence[bytes]) -> None:
        slot, digest = slot_of_group(name), xxhash.xxh3_128_digest(name.encode())
        tombstones = [None] * (self._chunk_counts.get(name, 0) - len(chunks))
        values = enumerate([*chunks, *tombstones])
        self._write(
            name,
            [
                (_CHUNK_KEY_FORMAT.pack(_RECORD_KEY_PREFIX, slot, digest, at), value)
                for at, value in values
            ],
        )
        self._chunk_counts[name] = len(chunks)


def is_membership(key: bytes) -> bool:
    """Return True if ``key`` belongs to a chunk of a snapshot."""
    return key[:1] == _RECORD_KEY_PREFIX


def slot_of_membership(key: bytes) -> int:
    """Return the slot of the group that a chunk belongs to."""
    slot: int = _CHUNK_KEY_FORMAT.unpack(key)[1]
    return slot


def owner_of_snapshot(chunk: bytes) -> str:
    """Return the owner in a snapshot that has only this chunk, or "" for any other chunk."""
    try:
        return msgpack.decode(zlib.decompress(chunk), type=prepared(Membership)).owner_credential
    except zlib.error, DecodeError, UnicodeDecodeError:
        return ""


def _encode(membership: Membership) -> list[bytes]:
    data, size = zlib.compress(msgpack.encode(membership), 1), TOPIC_STATE_BYTES_MAX
    return [data[start : start + size] for start in range(0, len(data), size)]
