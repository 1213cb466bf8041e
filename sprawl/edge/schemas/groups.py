"""Response bodies of ``/v1/consumer-groups``."""

from typing import TypedDict

from sprawl.broker.groups.report import State
from sprawl.edge.schemas.fields import Count, Time


class GroupSummary(TypedDict):
    """A consumer group. `lag` is null if nothing is committed or a leader is unreachable."""

    name: str
    state: State
    coordinator: str
    topics: list[str]
    members_count: Count
    lag: Count | None


class GroupMember(TypedDict):
    """A member of a consumer group. Only a static member has an `instance_id`."""

    member_id: str
    instance_id: str | None
    client_id: str | None
    host: str | None
    partitions_count: Count


class GroupPartition(TypedDict):
    """A group's position in a partition. `committed` is the time of the last commit."""

    topic: str
    partition: Count
    committed_offset: Count | None
    end_offset: Count | None
    lag: Count | None
    member_id: str | None
    committed: Time | None


class ConsumerGroup(GroupSummary):
    """A consumer group with its members and offsets."""

    generation: Count
    assignor: str | None
    members: list[GroupMember]
    partitions: list[GroupPartition]


class GroupPage(TypedDict):
    """Consumer groups in name order. `node_id` is the node that built the list."""

    groups: list[GroupSummary]
    next_page_token: str | None
    node_id: str
