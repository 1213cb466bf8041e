"""Find the groups whose members still read some topics."""

from collections.abc import Collection, Iterator
from typing import Any, Final

from sprawl.errors import SprawlError, Unavailable
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.admin_client import apis
from sprawl.mirror.groups import Group
from sprawl.mirror.kafka_cluster import KafkaCluster
from sprawl.util.concurrency import map_concurrently

_DESCRIBE_APIS: Final = {
    "classic": apis.DESCRIBE_GROUPS,
    "consumer": apis.CONSUMER_GROUP_DESCRIBE,
    "share": apis.SHARE_GROUP_DESCRIBE,
    "streams": apis.STREAMS_GROUP_DESCRIBE,
}


async def find_active_groups(
    cluster: KafkaCluster, groups: list[Group], topics: Collection[str]
) -> list[str]:
    """Return the groups whose members read one of ``topics``, or may after a rebalance.

    Raises SprawlError if a group cannot be described.
    """

    async def is_active(group: Group) -> bool:
        if (api := _DESCRIBE_APIS.get(group.kind)) is None:
            return bool(group.offsets)
        try:
            fields = {"groups": [group.name], "group_ids": [group.name]}
            results = (await cluster.client.ask(group.coordinator, api, fields)).groups
            if not results:
                raise Unavailable("the response omits it")
            # The group was deleted, or has changed its type.
            if results[0].error_code == ErrorCode.group_id_not_found:
                return bool(group.offsets)
            found = apis.checked(results[0])
        except SprawlError as error:
            raise apis.in_context(error, f"cannot describe group {group.name}") from None
        if not found.members:
            return False
        if group.offsets and found.group_state.lower() != "stable":
            return True
        return any(topic in topics for topic in _assigned_topics(group.kind, found))

    candidates = [one for one in groups if not one.is_empty]
    results = await map_concurrently(is_active, candidates)
    return [one.name for one, result in zip(candidates, results, strict=True) if result]


def _assigned_topics(kind: str, described: Any) -> Iterator[str]:
    if kind == "streams":
        for part in (described.topology and described.topology.subtopologies) or ():
            yield from part.source_topics
            internal = (*part.repartition_source_topics, *part.state_changelog_topics)
            yield from (one.name for one in internal)
    elif kind != "classic":
        for member in described.members:
            yield from member.subscribed_topic_names
            yield from (one.topic_name for one in member.assignment.topic_partitions)
    elif described.protocol_type == "consumer":
        for member in described.members:
            yield from _parse_assignment(member.member_assignment)


def _parse_assignment(data: bytes) -> Iterator[str]:
    """Yield the topics of a classic assignment: a version, and an array of names with partitions."""
    at = 6
    for _ in range(int.from_bytes(data[2:at])):
        if at >= len(data):
            return
        end = at + 2 + int.from_bytes(data[at : at + 2])
        yield data[at + 2 : end].decode(errors="replace")
        at = end + 4 + 4 * int.from_bytes(data[end : end + 4])
