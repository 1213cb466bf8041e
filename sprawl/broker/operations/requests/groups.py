"""Operations on consumer groups."""

from typing import Annotated

from msgspec import Meta, Struct

from sprawl.broker.operations.requests.base import Operation
from sprawl.broker.operations.requests.monitoring import Diagnosis
from sprawl.delivery.groups.configs import GroupConfig
from sprawl.delivery.transactions.records import Slot, TopicPartition
from sprawl.limits import SLOTS_COUNT

ClientKey = tuple[str, str]
"""A Kafka client id and the host that it connects from."""


class GroupEntry(Struct, array_like=True, frozen=True):
    """A consumer group in a list. ``lag`` is None if it is unknown."""

    name: str
    state: str
    coordinator: str
    topics: list[str]
    members_count: int
    lag: int | None
    lag_s: float | None = None
    diagnosis: Diagnosis | None = None


class GroupList(Struct, array_like=True, frozen=True):
    """One page of the groups that the node ``node_id`` coordinates, in name order."""

    groups: list[GroupEntry]
    has_more: bool
    node_id: str


class ListGroups(Operation[GroupList], tag=9, frozen=True):
    """List the groups that the caller may see, of the node that serves the slot ``leader_of``."""

    leader_of: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)]
    prefix: str
    page_token: str
    limit: Annotated[int, Meta(ge=1)]
    required_slots: tuple[Slot, ...] = ()
    """The request fails unless the node also serves these slots."""
    only_stuck: bool = False
    """Whether to list only the groups that had a warning when they were last measured."""


class DescribeGroupConfig(Operation[GroupConfig], tag=10, frozen=True):
    """Return a consumer group's config, which is the default if the group does not exist."""

    group: str


class ConfigureGroup(Operation[GroupConfig], tag=11, frozen=True):
    """Set the given fields of a consumer group's config, and return the config."""

    group: str
    changes: dict[str, int | None]


class LookupTimes(Struct, array_like=True, frozen=True):
    """When clients last asked for a topic's earliest offset, and for any other. 0 means never."""

    earliest_ns: int = 0
    other_ns: int = 0


class FindOffsetLookups(Operation[LookupTimes], tag=46, frozen=True):
    """Ask a partition's leader when some clients last sent it ListOffsets for the topic."""

    target: TopicPartition
    clients: list[ClientKey]
