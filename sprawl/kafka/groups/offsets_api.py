"""Handle OffsetCommit, OffsetFetch and OffsetDelete."""

import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from sprawl.broker.group_offsets import reset_offset
from sprawl.broker.pacing import paced
from sprawl.broker.subscription_access import require_manage
from sprawl.delivery.consumer_protocol import CONSUMER
from sprawl.delivery.groups import Committed, group_not_found, subscription_of
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.access import (
    group_outcome,
    may_use,
    prepare_write,
    require_usable,
    require_visible,
    wait_and_audit,
)
from sprawl.kafka.groups.coordinator import GroupCoordinator
from sprawl.kafka.groups.membership_api import identity_of
from sprawl.limits import OFFSET_METADATA_BYTES_MAX
from sprawl.security import rights

_Errors = dict[tuple[str, int], ErrorCode]
_Commits = dict[str, dict[int, tuple[int, str]]]


async def offset_commit(coordinator: GroupCoordinator, call: Call) -> Fields:
    """Store offsets, and respond once they are synced on a majority."""
    request, name = call.request, call.request.group_id
    errors: _Errors = {}

    async def commit() -> None:
        await prepare_write(coordinator, call, name)
        identity = identity_of(request, request.generation_id_or_member_epoch)
        coordinator.check_commit(name, identity)
        errors.update(_partition_errors(call))
        commits = _valid_commits(request.topics, errors)
        require_usable(coordinator, call, name, commits)
        call.node.groups.check_new_topics(name, commits)
        changes = ""
        if identity.generation < 0:
            # A seek moves the shared subscription even if the stored offset stays the same.
            seeks = subscription_of(name) in call.node.delivery
            changes = _describe_changes({} if seeks else call.node.groups.offsets_of(name), commits)
            await _seek_shared_subscription(call, name, commits)
            # A member may have joined during the seek.
            coordinator.require_serving(name)
            coordinator.check_commit(name, identity)
        for topic, offsets in commits.items():
            call.node.groups.store_offsets(name, topic, offsets)
        if changes:
            await wait_and_audit(coordinator, call, "reset_offsets", name, {"offsets": changes})
        else:
            await coordinator.wait_durable()

    result = await group_outcome(call, commit())
    return {"topics": _partition_results(request.topics, errors, result["error_code"])}


async def offset_fetch(coordinator: GroupCoordinator, call: Call) -> Fields:
    """Return the durable offsets of one group or, from version 8, of several."""
    fetch = partial(_fetch_group, coordinator, call, time.monotonic())
    if hasattr(call.request, "groups"):
        wanted = {one.group_id: one for one in call.request.groups}
        return {"groups": [await fetch(one) async for one in paced(wanted.values())]}
    return await fetch(call.request)


async def offset_delete(coordinator: GroupCoordinator, call: Call) -> Fields:
    """Delete a group's offsets in topics that none of its members subscribes to."""
    request, name, groups = call.request, call.request.group_id, call.node.groups

    async def delete() -> Fields:
        require_usable(coordinator, call, name)
        if not groups.exists(name):
            raise group_not_found(name)
        membership = groups.memberships.current(name)
        if membership.protocol_type != CONSUMER:
            groups.require_no_members(name)
        errors, subscribed, deleted = _partition_errors(call), membership.topics, []
        for topic in request.topics:
            for place in ((topic.name, one.partition_index) for one in topic.partitions):
                if topic.name in subscribed:
                    errors.setdefault(place, ErrorCode.group_subscribed_to_topic)
                elif place not in errors:
                    groups.delete_offset((name, *place))
                    deleted.append(f"{topic.name}:{place[1]}")
        if deleted:
            details = {"partitions": ",".join(deleted)}
            await wait_and_audit(coordinator, call, "delete_offsets", name, details)
        return {"topics": _partition_results(request.topics, errors, ErrorCode.none)}

    return await group_outcome(call, delete())


def _partition_errors(call: Call) -> _Errors:
    """Find the partitions of a request that do not exist or that the caller may not read."""
    errors: _Errors = {}
    counts: dict[str, int] = {}
    for topic in call.request.topics:
        code = ErrorCode.unknown_topic_or_partition
        if not rights.may_read(call.principal, topic.name):
            call.deny(rights.forbidden(call.principal, f"read {topic.name[:256]!r}").detail)
            code = ErrorCode.topic_authorization_failed
        elif topic.name not in counts and (found := call.node.engine.topic_get(topic.name)):
            counts[topic.name] = len(found["partitions"])
        for one in topic.partitions:
            if not 0 <= one.partition_index < counts.get(topic.name, 0):
                errors[topic.name, one.partition_index] = code
    return errors


def _valid_commits(topics: Iterable[Any], errors: _Errors) -> _Commits:
    """Collect the offsets to store, and add the invalid ones to ``errors``."""
    commits: _Commits = {}
    for topic in topics:
        for one in topic.partitions:
            place, metadata = (topic.name, one.partition_index), one.committed_metadata or ""
            if len(metadata.encode()) > OFFSET_METADATA_BYTES_MAX:
                errors.setdefault(place, ErrorCode.offset_metadata_too_large)
            elif one.committed_offset < 0:
                errors.setdefault(place, ErrorCode.offset_out_of_range)
            elif place not in errors:
                commits.setdefault(topic.name, {})[place[1]] = one.committed_offset, metadata
    return commits


def _describe_changes(current: Mapping[str, Mapping[int, Committed]], commits: _Commits) -> str:
    return ",".join(
        f"{topic}:{partition}={offset}"
        for topic, offsets in commits.items()
        for partition, (offset, _) in offsets.items()
        if (known := current.get(topic, {}).get(partition)) is None or known.offset != offset
    )


async def _seek_shared_subscription(call: Call, name: str, commits: _Commits) -> None:
    """Move the subscription that the group's HTTP consumers share, as a reset over HTTP does."""
    node = call.node
    if subscription_of(name) in node.delivery:
        require_manage(call.principal, node.delivery, subscription_of(name))
        for topic, offsets in commits.items():
            async for partition, (offset, _) in paced(offsets.items()):
                place = name, topic, partition
                await reset_offset(node.delivery, node.groups, place, offset)


def _partition_results(topics: Iterable[Any], errors: _Errors, default: ErrorCode) -> list[Fields]:
    return [
        {
            "name": topic.name,
            "partitions": [
                {"partition_index": at, "error_code": errors.get((topic.name, at), default)}
                for at in (one.partition_index for one in topic.partitions)
            ],
        }
        for topic in topics
    ]


async def _fetch_group(
    coordinator: GroupCoordinator, call: Call, received_s: float, request: Any
) -> Fields:
    stored: dict[str, dict[int, Committed]] = {}

    async def read() -> None:
        await coordinator.require_current(request.group_id, received_s)
        if not may_use(call, request.group_id):
            require_visible(coordinator, call, request.group_id)
        found = call.node.groups.offsets_of(request.group_id)
        # A commit that is still in flight could be lost in a failover.
        await coordinator.wait_durable()
        stored.update({one: found[one] for one in rights.visible_topics(call.principal, found)})

    result = await group_outcome(call, read())
    wanted = {topic: set(stored[topic]) for topic in stored} if request.topics is None else {}
    for one in request.topics or ():
        wanted.setdefault(one.name, set()).update(one.partition_indexes)
    topics = []
    for topic, numbers in wanted.items():
        code, offsets = result["error_code"], stored.get(topic, {})
        if not rights.may_describe(call.principal, topic):
            code = ErrorCode.topic_authorization_failed
        partitions = [_offset_fields(at, offsets.get(at), code) for at in sorted(numbers)]
        topics.append({"name": topic, "partitions": partitions})
    return result | {"group_id": request.group_id, "topics": topics}


def _offset_fields(partition: int, committed: Committed | None, code: ErrorCode) -> Fields:
    return {
        "partition_index": partition,
        "committed_offset": -1 if committed is None else committed.offset,
        "committed_leader_epoch": -1,
        "metadata": "" if committed is None else committed.metadata,
        "error_code": code,
    }
