"""Handlers for the status and the group offsets of mirror topics."""

from itertools import islice
from typing import Final

from starlette.responses import Response

from sprawl.broker.groups.access import acquire_group, require_group
from sprawl.broker.mirrors.group_offsets import store_mirrored_offsets
from sprawl.broker.mirrors.status import MirrorSource
from sprawl.broker.pacing import paced
from sprawl.broker.topics.names import check_topic_name
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.query import integer
from sprawl.edge.schemas.mirrors import (
    CopiedAclChanges,
    CopiedAclPage,
    ForgetPromotion,
    MirrorOffsets,
    MirrorPage,
    MirrorReport,
    PromotedPage,
)
from sprawl.limits import TOPICS_PAGE_DEFAULT, TOPICS_PAGE_MAX
from sprawl.security import rights
from sprawl.security.acls import AclOperation

# A page ends with the topic that reaches this many partitions.
_PAGE_PARTITIONS: Final = 4096
# A status has the offsets of the topic and the source from its settings.
_LIST_OPERATIONS: Final = (AclOperation.DESCRIBE, AclOperation.DESCRIBE_CONFIGS)


async def page(call: Call) -> Response:
    """Return one page of the mirrors that the caller may see. Runs on the coordinator."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    prefix, after = call.query.get("prefix", ""), call.query.get("page_token", "")
    names = (one[0] for one in call.engine.mirrors.active())
    document: MirrorPage = {"mirrors": [], "next_page_token": None}
    listed, partitions_count = document["mirrors"], 0
    async for name in paced(sorted(one for one in names if one > after and one.startswith(prefix))):
        if not all(rights.may_use_topic(call.principal, name, one) for one in _LIST_OPERATIONS):
            continue
        if len(listed) == limit or partitions_count >= _PAGE_PARTITIONS:
            document["next_page_token"] = listed[-1]["topic"]
            break
        if (status := call.broker.monitoring.mirrors.describe(name)) is not None:
            listed.append(status)
            partitions_count += len(status["partitions"])
    return json_response(document)


async def promoted_page(call: Call) -> Response:
    """Return one page of the promoted topics that the caller may see. Runs on the coordinator."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    after = call.query.get("page_token", "")
    document: PromotedPage = {"topics": [], "next_page_token": None}
    listed = document["topics"]
    await call.broker.admin.mirror_history.require_current()
    # Deleted topics can share a name, and the token must not separate them.
    async for found in paced(call.broker.admin.mirror_history.promotions(after)):
        name = found[0].topic
        if not all(rights.may_use_topic(call.principal, name, one) for one in _LIST_OPERATIONS):
            continue
        if len(listed) >= limit:
            document["next_page_token"] = listed[-1]["topic"]
            break
        for one in found:
            source: MirrorSource = {"cluster_id": one.cluster_id, "topic_id": one.topic_id}
            listed.append({"topic": name, "source": source})
    return json_response(document)


async def forget(call: Call) -> Response:
    """Let a copier create a promoted and purged topic again. Runs on the coordinator."""
    topic = check_topic_name(decode(call.body, ForgetPromotion).topic)
    rights.require_manage(call.principal, topic)
    return json_response(
        {"forgotten": await call.broker.admin.mirror_history.forget_promotions(topic)}
    )


async def acls_page(call: Call) -> Response:
    """Return one page of the ACLs that copiers have seen. Runs on the coordinator."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    acls = await call.broker.admin.mirror_history.copied_acls(call.query.get("page_token", ""))
    found = list(islice(acls, limit + 1))
    document: CopiedAclPage = {
        "acls": [{"cluster_id": one.cluster_id, "digest": one.digest} for one in found[:limit]],
        "next_page_token": found[limit - 1].sort_key if len(found) > limit else None,
    }
    return json_response(document)


async def update_acls(call: Call) -> Response:
    """Store which ACLs a copier has seen in a source. Runs on the coordinator."""
    changes = decode(call.body, CopiedAclChanges)
    credential = "" if call.principal is None else call.principal.name
    await call.broker.admin.mirror_history.update_copied_acls(
        changes.cluster_id, changes.add, changes.remove, credential
    )
    return Response(status_code=204)


def report(call: Call) -> Response:
    """Store a copier's report. Runs on the coordinator."""
    topics, monitor = decode(call.body, MirrorReport).topics, call.broker.monitoring.mirrors
    for one in topics:
        rights.require_manage(call.principal, one.topic)
    ignored = [one.topic for one in topics if not monitor.record(one.topic, one.partitions)]
    return json_response({"ignored": ignored})


async def put_offsets(call: Call) -> Response:
    """Store a group's offsets from the source. Runs on the group's coordinator."""
    group, broker = call.path["group"], call.broker
    offsets = decode(call.body, MirrorOffsets).offsets
    topics = {one.topic for one in offsets}
    for topic in topics:
        rights.require_manage(call.principal, topic)
    broker.delivery.require_local_slot(group_subscription_name(group))
    require_group(call.principal, broker.authenticator, broker.groups, group, topics)
    with acquire_group(call.principal, broker.authenticator, broker.groups, group, is_copier=True):
        results = await store_mirrored_offsets(
            call.engine, broker.delivery, broker.groups, group, offsets
        )
    await broker.wait_durable()
    return json_response({"offsets": results})
