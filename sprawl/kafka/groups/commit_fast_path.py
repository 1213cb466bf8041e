"""Handle the usual OffsetCommit, which only moves stored offsets, without a task.

Any other request, and any that fails a check, is left unchanged to ``offsets_api.offset_commit``.
That handler reports all rejections and audits all denials.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from sprawl._hot.kafka_codec import Rows
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.offsets import TopicCommits
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.errors import SprawlError
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.groups.access import (
    audit_change,
    error_code_of,
    owner_after_commit,
    require_usable,
)
from sprawl.kafka.groups.coordinator import GroupCoordinator
from sprawl.kafka.groups.membership_api import identity_of
from sprawl.kafka.groups.offsets_api import RESULT_FIELDS, TOPIC_ID_VERSION, check_sender
from sprawl.kafka.rejection import Rejected
from sprawl.kafka.topic_ids import topic_name_of
from sprawl.security import rights

# A request's row starts with the partition's index, and the default error code is 0.
_SUCCESS_FIELDS: Final = RESULT_FIELDS[:1]


def try_commit(
    coordinator: GroupCoordinator, call: Call, encode: Callable[[Fields], bytes]
) -> asyncio.Future[bytes] | None:
    """Append the offsets and return the response's future, or return None without any change."""
    request, node = call.request, call.node
    # The commit of a client that is not a member counts as a reset.
    changes = bytearray() if request.generation_id_or_member_epoch < 0 else None
    try:
        topics = _check(coordinator, call)
        if not topics or not node.groups.offsets.replace(request.group_id, topics, changes):
            return None
    except Rejected, SprawlError:
        return None
    response: asyncio.Future[bytes] = asyncio.Future()
    is_durable = False

    def respond(is_synced: bool) -> None:
        nonlocal is_durable
        is_durable = is_synced
        if not response.done():
            response.set_result(encode(_results(call, is_durable=is_durable)))

    def audit(_: object) -> None:
        details = {"offsets": (changes or b"").decode().removesuffix(",")}
        audit_change(call, "reset_offsets", request.group_id, details, is_durable=is_durable)

    if changes:
        # This also runs if the client disconnects, and otherwise before the response is sent.
        response.add_done_callback(audit)
    coordinator.when_durable(respond)
    return response


def _check(coordinator: GroupCoordinator, call: Call) -> list[TopicCommits] | None:
    """Return a request's offsets, or None if it needs the full handler. Raises like that handler."""
    request, node, principal = call.request, call.node, call.principal
    group, topics = request.group_id, []
    has_topic_ids = call.version >= TOPIC_ID_VERSION
    for topic, rows in request.topics:
        name = topic_name_of(node.engine, topic) if has_topic_ids else topic
        if not name or (found := node.engine.topic_id_and_partitions(name)) is None:
            return None
        if principal is not None and not rights.may_read(principal, name):
            return None
        topics.append((name, found, rows))
    # The group has an offset in each of these topics, or else `replace_offsets` declines.
    require_usable(coordinator, call, group)
    identity = identity_of(request, request.generation_id_or_member_epoch)
    check_sender(coordinator, call, identity)
    if identity.generation < 0:
        needs_seek = group_subscription_name(group) in node.delivery
        # An admin never becomes the owner of a group that has offsets.
        needs_save = coordinator.has_pending_save(group) or (
            not rights.is_admin(call.principal) and owner_after_commit(call) is not None
        )
        return None if needs_seek or needs_save else topics
    for name, (topic_id, _), _ in () if has_topic_ids else topics:
        if coordinator.is_topic_recreated(group, request.member_id, name, topic_id):
            return None
    return topics


def _results(call: Call, *, is_durable: bool) -> Fields:
    to_rows: Callable[[Any], Rows] = partial(Rows, _SUCCESS_FIELDS) if is_durable else _failed_rows
    names = ("topic_id" if call.version >= TOPIC_ID_VERSION else "name", "partitions")
    return {"topics": Rows(names, [(topic, to_rows(rows)) for topic, rows in call.request.topics])}


def _failed_rows(rows: Any) -> Rows:
    code = error_code_of(leader_lost())
    return Rows(RESULT_FIELDS, [(row[0], code) for row in rows])
