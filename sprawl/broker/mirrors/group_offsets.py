"""Store a consumer group's offsets from the source, without replacing this cluster's commits.

A copied offset has the leader epoch -2^31, which clients see as -1. An offset with any other epoch
was committed in this cluster.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, TypedDict

from msgspec import Meta, Struct

from sprawl._native import Engine
from sprawl.broker.mirrors.status import Offset, PartitionNumber
from sprawl.delivery.groups.names import group_subscription_name, is_name_too_long
from sprawl.delivery.groups.offset_format import MIRRORED_EPOCH
from sprawl.delivery.groups.offsets import Commit
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest
from sprawl.limits import GROUP_NAME_LENGTH_MAX, OFFSET_METADATA_BYTES_MAX, TOPIC_BYTES_MAX

_Result = Literal["stored", "clamped", "committed_locally", "not_mirror"]


class MirrorOffset(Struct, forbid_unknown_fields=True):
    """A group's committed offset in the source."""

    topic: Annotated[str, Meta(max_length=TOPIC_BYTES_MAX)]
    partition: PartitionNumber
    offset: Offset
    metadata: Annotated[str, Meta(max_length=OFFSET_METADATA_BYTES_MAX)] = ""


class MirrorOffsetResult(TypedDict):
    """The result for one partition. If it is `clamped`, `offset` is the copied end."""

    topic: str
    partition: int
    offset: int
    result: _Result


async def store_mirrored_offsets(
    engine: Engine,
    delivery: Subscriptions,
    groups: Groups,
    group: str,
    offsets: Sequence[MirrorOffset],
) -> list[MirrorOffsetResult]:
    """Append offsets on the group's coordinator. The caller must wait until they are durable.

    Raises Conflict if the group has members for the topics, and Unavailable if a partition has no leader.
    """
    if is_name_too_long(group):
        detail = f"the group name exceeds {GROUP_NAME_LENGTH_MAX} bytes"
        raise InvalidRequest(detail, code="invalid_parameter")

    def is_mirrored(one: MirrorOffset) -> bool:
        found = engine.mirrors.get(one.topic)
        return found is not None and one.partition < found[2]

    wanted = {(one.topic, one.partition): one.offset for one in filter(is_mirrored, offsets)}
    clamped = await delivery.positions.clamp([(*key, offset) for key, offset in wanted.items()])
    limits = {(topic, partition): offset for topic, partition, offset in clamped}
    delivery.require_local_slot(group_subscription_name(group))
    # A group can move topic by topic, so only members that may read these topics prevent the copy.
    subscribed = groups.memberships.topics(group)
    if not subscribed or any(one.topic in subscribed for one in offsets):
        groups.require_no_members(group)
    commits: dict[str, dict[int, Commit]] = {}
    results: list[MirrorOffsetResult] = []
    for one in offsets:
        topic, partition, offset = one.topic, one.partition, one.offset
        known = groups.offsets.in_topic(group, topic, [partition]).get(partition)
        result: _Result
        if (topic, partition) not in limits or not is_mirrored(one):
            result = "not_mirror"
        elif known is not None and known.leader_epoch != MIRRORED_EPOCH:
            result, offset = "committed_locally", known.offset
        else:
            offset = min(offset, limits[topic, partition])
            result = "stored" if offset == one.offset else "clamped"
            # A copier repeats unchanged offsets, to compare them.
            if known is None or (known.offset, known.metadata) != (offset, one.metadata):
                commit = Commit(offset, one.metadata, MIRRORED_EPOCH)
                commits.setdefault(topic, {})[partition] = commit
        results.append({"topic": topic, "partition": partition, "offset": offset, "result": result})
    groups.offsets.store(group, commits)
    return results
