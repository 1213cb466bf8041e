"""Delete, undelete and purge topics.

A deleted topic is inaccessible immediately, but keeps its messages until the grace period ends.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.engine import Engine, TopicInfo
from sprawl.broker.topics.lookup import find_topic
from sprawl.broker.topics.names import check_topic_name
from sprawl.delivery.state.redrive_topics import reject_redrive_topic
from sprawl.errors import Conflict, InvalidRequest, NotFound, SprawlError

_REMOVAL_WAIT_S: Final = 10
_POLL_S: Final = 0.1


def delete_topic(engine: Engine, name: str, now_ns: int) -> None:
    """Delete a topic. Raises NotFound if it does not exist, and InvalidRequest if it is private."""
    reject_redrive_topic(check_topic_name(name))
    if not engine.topic_delete(name, now_ns):
        raise NotFound(f"topic {name!r} does not exist", code="topic_not_found")


def undelete_topic(engine: Engine, name: str, topic_id: str | None, *, rename: bool) -> str:
    """Restore the topic ``topic_id``, or the last one deleted under ``name``, and return its name.

    Raises NotFound after the grace period, and Conflict if the name is in use and ``rename`` is off.
    """
    return engine.topic_undelete(check_topic_name(name), topic_id, rename=rename)


async def purge_topic(
    engine: Engine, api: ClusterApi, name: str, below: Sequence[int] | None, topic_id: str | None
) -> Sequence[int]:
    """Purge each partition up to its offset in ``below``, or to its end, and return the offsets.

    The purge takes effect once it is durable. Raises Conflict if the topic's id is not
    ``topic_id``, and InvalidRequest for an offset or partition that does not exist.
    """
    known_id = find_topic(engine, name)["topic_id"]
    reject_redrive_topic(name)
    topic_id = topic_id or known_id
    current = await api.offsets(name)
    if {current.topic_id, find_topic(engine, name)["topic_id"]} != {topic_id}:
        raise Conflict(f"the id of topic {name} is not {topic_id!r}; it may have been recreated")
    ends = [one.high_offset for one in current.partitions]
    offsets = ends if below is None else below
    if len(offsets) > len(ends):
        detail = f"below has {len(offsets)} offsets, but topic {name} has {len(ends)} partitions"
        raise InvalidRequest(detail, code="invalid_member", location="/below")
    for partition, (offset, end) in enumerate(zip(offsets, ends, strict=False)):
        if offset > end:
            detail = f"offset {offset} of partition {partition} is above its end {end}"
            raise InvalidRequest(detail, code="offset_out_of_range", location=f"/below/{partition}")
    engine.topic_purge(name, offsets)
    return offsets


def purge_deleted_topic(engine: Engine, name: str, topic_id: str | None) -> TopicInfo:
    """Purge the deleted topics called ``name``, or only ``topic_id``, and return the newest one.

    They can no longer be undeleted once the purge is durable. Raises NotFound if there is none.
    """
    return engine.topic_purge_deleted(check_topic_name(name), topic_id)


async def await_removal(engine: Engine, api: ClusterApi, name: str, below: Sequence[int]) -> bool:
    """Wait until this node and the partition leaders have applied a purge; False on timeout."""
    with suppress(TimeoutError, SprawlError):
        async with asyncio.timeout(_REMOVAL_WAIT_S):
            while True:
                if await _is_removed(engine, api, name, below):
                    return True
                await asyncio.sleep(_POLL_S)
    return False


async def _is_removed(engine: Engine, api: ClusterApi, name: str, below: Sequence[int]) -> bool:
    leaders = (await api.offsets(name)).partitions
    local = find_topic(engine, name)["partitions"]
    # A purge runs on the leader of partition 0.
    node_id = leaders[0].leader
    # The start offset of an empty partition can stay below offsets that expired or were skipped.
    return all(
        (leader.low_offset >= offset or leader.oldest is None)
        and (
            node_id not in leader.replicas
            or own["low_offset"] >= offset
            or (own["high_offset"] >= offset and not own["records"])
        )
        for offset, leader, own in zip(below, leaders, local, strict=False)
    )
