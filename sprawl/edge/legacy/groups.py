"""``/consumer-groups`` and ``/offsets``.

In: calls. Out: groups with who reads what, and committed offsets, once they are as durable as this node makes anything.
"""

from starlette.responses import Response

from sprawl.broker.group_offsets import commit_offset, reset_offset
from sprawl.broker.topic_name import check_topic_name
from sprawl.delivery.groups import Committed, Group, Groups, Place, subscription_of
from sprawl.edge.call import Call
from sprawl.edge.first_use import answer_as_first
from sprawl.edge.formats import json_response, rfc3339
from sprawl.edge.legacy.bodies import invalid_body, members_of, missing, text_member
from sprawl.edge.query import integer
from sprawl.errors import InvalidRequest
from sprawl.limits import (
    GROUP_MEMBERS_MAX,
    GROUP_METADATA_BYTES_MAX,
    GROUP_NAME_LENGTH_MAX,
    OFFSET_MAX,
    PARTITIONS_MAX,
    SUBSCRIPTION_TOPICS_MAX,
)


async def put(call: Call) -> Response:
    """Makes or replaces a group: the one of the path, or of ``group_id``."""
    members = members_of(call.body)
    name = _group_name(call, members)
    if name is None:
        raise missing("Missing required field: group_id")
    topics = _texts(members, "topics", SUBSCRIPTION_TOPICS_MAX)
    if (single := text_member(members, "topic")) is not None and single not in topics:
        topics.append(single)
    if not topics:
        raise missing("Missing required field: topic")
    for topic in topics:
        check_topic_name(topic)
    consumers = _texts(members, "members", GROUP_MEMBERS_MAX)
    metadata = members.get("metadata")
    if len(call.body) > GROUP_METADATA_BYTES_MAX:
        raise _refused("the body", f"at most {GROUP_METADATA_BYTES_MAX} bytes", len(call.body))
    if (answer := await answer_as_first(call)) is not None:
        return answer
    count = call.context.delivery.registry.groups_count
    outcome = _groups(call, name).put(name, topics, consumers, metadata, registered_count=count)
    # Before the wait, in which others may change or delete the group, and its slot may go.
    shown = _shown(call, _groups(call, name).get(name))
    await call.wait_durable()
    return json_response(shown, 201 if outcome == "created" else 200)


def get(call: Call) -> Response:
    """One group."""
    name = call.path["group"]
    return json_response(_shown(call, _groups(call, name).get(name)))


def page(call: Call) -> Response:
    """All groups, by their names."""
    delivery = call.context.delivery
    found = (*call.context.groups, *delivery.registry.groups(delivery.slots))
    groups = [_shown(call, group) for group in sorted(found, key=lambda group: group.name)]
    return json_response({"count": len(groups), "groups": groups})


async def delete(call: Call) -> Response:
    """Ends a group."""
    name = call.path["group"]
    _groups(call, name).delete(name)
    await call.wait_durable()
    return json_response({"group_id": name, "id": name, "status": "deleted"})


async def commit(call: Call) -> Response:
    """Commits an offset, or resets it when no generation is named."""
    members = members_of(call.body)
    topic = call.path.get("topic") or text_member(members, "topic")
    group = _group_name(call, members)
    if topic is None or group is None:
        raise missing(f"Missing required field: {'topic' if topic is None else 'group_id'}")
    check_topic_name(topic)
    offset = _number(members, "offset", OFFSET_MAX)
    if offset is None:
        raise missing("Missing required field: offset")
    place = (group, topic, _number(members, "partition", PARTITIONS_MAX - 1) or 0)
    generation = _number(members, "generation", OFFSET_MAX)
    delivery, groups = call.context.delivery, call.context.groups
    if generation is None:
        if (answer := await answer_as_first(call)) is not None:
            return answer
        committed = await reset_offset(call.engine, delivery, groups, place, offset)
    else:
        try:
            committed = await commit_offset(
                call.engine, delivery, groups, place, offset, generation
            )
        except InvalidRequest as error:
            # The legacy API reports an out-of-range offset as 400.
            raise InvalidRequest(error.detail, code="invalid_member", location="/offset") from error
    await call.wait_durable()
    return json_response(_offset(place, committed))


def offset(call: Call) -> Response:
    """What a group committed."""
    partition = integer(call.query, "partition", 0, 0, PARTITIONS_MAX - 1)
    place = (call.path["group"], call.path["topic"], partition)
    return json_response(_offset(place, _groups(call, place[0]).committed(place)))


def _groups(call: Call, name: str) -> Groups:
    """The groups of this node; raises Unavailable unless it has the slot of this one, which may go while a request waits."""
    call.context.delivery.check_here(subscription_of(name))
    return call.context.groups


def _group_name(call: Call, members: dict[str, object]) -> str | None:
    """The group that a request names; each can be named by a path, too."""
    name = call.path.get("group") or text_member(members, "group_id")
    if name is not None:
        check_group_name(name)
    return name


def check_group_name(name: str) -> None:
    """Raises InvalidRequest for a name that is too long, or that no path can have."""
    if len(name) > GROUP_NAME_LENGTH_MAX or "/" in name:
        wanted = f"at most {GROUP_NAME_LENGTH_MAX} characters without '/'"
        raise _refused("group_id", wanted, name)


def _shown(call: Call, group: Group) -> dict[str, object]:
    def partitions(topic: str) -> int:
        found = call.engine.topic_get(topic)
        # A topic that is made by its first publish has one.
        return 1 if found is None else len(found["partitions"])

    return {
        "group_id": group.name,
        "id": group.name,
        "topic": group.topics[0],
        "topics": list(group.topics),
        "members": list(group.members),
        "generation": group.generation,
        "leader": group.members[0] if group.members else None,
        "assignments": group.assignments(partitions),
        "metadata": group.metadata,
        "status": "ok",
    }


def _offset(place: Place, committed: Committed) -> dict[str, object]:
    group, topic, partition = place
    return {
        "topic": topic,
        "group_id": group,
        "partition": partition,
        "current_offset": committed.offset,
        "committed_offset": committed.offset,
        "last_update": rfc3339(committed.at_ns),
        "status": "ok",
    }


def _texts(members: dict[str, object], name: str, count_max: int) -> list[str]:
    values = members.get(name)
    if values is None:
        return []
    if not isinstance(values, list) or not all(isinstance(v, str) and v for v in values):
        raise invalid_body()
    if len(values) > count_max:
        raise _refused(name, f"at most {count_max} items", len(values))
    return list(dict.fromkeys(values))


def _number(members: dict[str, object], name: str, maximum: int) -> int | None:
    value = members.get(name)
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= maximum:
        raise _refused(name, f"a whole number from 0 to {maximum}", value)
    return value


def _refused(name: str, wanted: str, value: object) -> InvalidRequest:
    shown = repr(value)[:64]
    return InvalidRequest(
        f"{name} must be {wanted}, not {shown}", code="invalid_member", location=f"/{name}"
    )
