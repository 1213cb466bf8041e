"""Handlers for ``/v1/topics``. Changes are durable before the response."""

from functools import partial
from typing import Annotated, Final, cast, get_args

from msgspec import UNSET, Meta

from sprawl.broker.effects.topics import preview_deleted_topic_purge, preview_topic_promote
from sprawl.broker.mirrors import promotion
from sprawl.broker.operation_table.execution import authorize, preview
from sprawl.broker.operation_table.topics import put_topic, require_host_for_removal
from sprawl.broker.operations.requests.topics import DescribeTopic, PurgeTopic, PutMode, PutTopic
from sprawl.broker.storage.maintenance import reclaim_space
from sprawl.broker.topics.config import reject_moved_compacted_keys, requests_compaction
from sprawl.broker.topics.lookup import find_topic, visible_topics_page
from sprawl.broker.topics.names import check_topic_name
from sprawl.broker.topics.quota_charges import charge_growth
from sprawl.broker.topics.stats import refresh_summaries, refresh_topic
from sprawl.cluster.view import SlotView
from sprawl.common.api_types import Limit, PageToken, Prefix, Query
from sprawl.common.engine_types import (
    PartitionInfo,
    TierUsage,
    TopicInfo,
    TopicSummary,
    UsageByTier,
)
from sprawl.edge.access.origin import check_local
from sprawl.edge.request.call import Call, Changed
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.endpoint import Parameter
from sprawl.edge.request.formats import rfc3339, rfc3339_or_none
from sprawl.edge.request.ignored_input import ignored
from sprawl.edge.request.json_body import decode_fields
from sprawl.edge.request.query import choice, flag
from sprawl.edge.schemas import responses
from sprawl.edge.schemas.dead_letters import TopicPurge
from sprawl.edge.schemas.requests import TopicConfig
from sprawl.edge.schemas.responses import Topic, TopicPage
from sprawl.errors import InvalidRequest, NotFound
from sprawl.limits import (
    PARTITIONS_MAX,
    TOPICS_PAGE_DEFAULT,
)
from sprawl.security import rights

# Clients need these to route messages, so they are shown without DescribeConfigs.
_ROUTING_SETTINGS: Final = ("partitions", "partitioner", "replicas")
_Rename = Annotated[
    bool, Query("If the name is in use, restore as `NAME~restored-ID`, without group offsets.")
]
_LeaderOf = Annotated[
    int,
    Meta(ge=0, le=PARTITIONS_MAX - 1),
    Query("Ask only this partition's leader. Other leaders' offsets may be stale or 0."),
]


@endpoint(
    PutTopic,
    summary=(
        "Create or update a topic. `replicas` is a minimum: every topic has three, or one per "
        "storage node in a smaller cluster. The response lists them."
    ),
    parameters=(
        Parameter(
            "mode",
            PutMode,
            "`create` fails if the topic exists, and `update` fails if it does not.",
        ),
        Parameter("force", bool, "Move the keys of a compacted topic that has messages."),
    ),
    request=TopicConfig,
    statuses=(200, 201),
    errors=(
        "bad_json",
        "invalid_member",
        "invalid_topic",
        "topic_conflict",
        "topic_not_found",
        "expectation_failed",
        "unsupported_media_type",
        "durability_unavailable",
        "too_many_requests",
        "not_available",
        "unavailable",
    ),
)
async def put(call: Call, name: str) -> Changed[Topic]:
    """Create (201) or update (200) a topic."""
    config = decode_fields(call.body, TopicConfig)
    mode = cast("PutMode", choice(call.query, "mode", "any", get_args(PutMode)))
    execution, operation = call.execution(), PutTopic(name, config, mode)
    effects = await preview(execution, operation)
    if call.principal is None:
        check_host = partial(check_local, call.peer, call.headers)
        await require_host_for_removal(call.broker, operation, check_host)
    if mode != "create" and not flag(call.query, "force"):
        await reject_moved_compacted_keys(call.engine, call.broker.partitions, name, config)
    # The topic may have been created or deleted during the preview.
    authorize(execution, operation)
    if not call.may_apply(effects):
        charged = charge_growth(call.engine, call.principal, name, config)
        await call.broker.admin.topics.check_put(name, charged, mode)
        found = find_topic(call.engine, name)
    else:
        execution.confirmed = None if call.confirmation is None else effects
        found = await put_topic(execution, operation, effects)
    is_memory_only = tuple(call.engine.levels) == ("memory",)
    if requests_compaction(config) and is_memory_only and call.broker.tiers.disk is None:
        call.warnings.append("compaction needs the disk tier: this node keeps replaced messages")
    if "replicas" in config:
        reason = "every topic has three replicas (one per storage node in a smaller cluster)"
        call.warnings.append(ignored("field", "replicas", reason))
    if execution.status == 201:
        return Changed(effects, _details(call, found), 201)
    details = await _current_details(call, found)
    return Changed(effects, details | {"warnings": effects.texts} if effects else details)


@endpoint(DescribeTopic, errors=("invalid_topic", "invalid_parameter", "topic_not_found"))
async def get_topic(call: Call, name: str, leader_of: _LeaderOf | None = None) -> Topic:
    """Show a topic and its partitions."""
    found = find_topic(call.engine, name)
    # The engine has routed the request by this parameter.
    if leader_of is not None and not call.engine.leads_topic(found["name"]):
        call.warnings.append(
            "offsets and counts of partitions with other leaders may be stale or 0"
        )
        return _details(call, found)
    return await _current_details(call, found)


@endpoint("GET /v1/topics", permission="authenticated")
async def list_topics(
    call: Call,
    prefix: Prefix = "",
    search: Annotated[str, Query("Return only names that contain this text, ignoring case.")] = "",
    deleted: Annotated[bool, Query("List deleted topics instead.")] = False,
    limit: Limit = TOPICS_PAGE_DEFAULT,
    page_token: PageToken = "",
) -> TopicPage:
    """List topics in creation order."""
    topics, next_token = visible_topics_page(
        call.engine,
        call.principal,
        prefix,
        limit,
        page_token,
        deleted=deleted,
        search=search.strip(),
    )
    topics = await refresh_summaries(call.engine, call.broker.partitions, topics, call.warnings)
    return {"topics": [_summary(topic) for topic in topics], "next_page_token": next_token}


@endpoint(
    PurgeTopic,
    statuses=(200, 202),
    errors=(
        "invalid_topic",
        "topic_not_found",
        "topic_conflict",
        "offset_out_of_range",
        "forbidden",
    ),
)
async def purge_topic(call: Call, name: str, body: TopicPurge) -> Changed[Topic | None]:
    """Remove a topic's messages, keeping its settings and offsets.

    202 means that the removal is in progress.
    """
    below = None if body.below is UNSET else body.below
    if body.deleted and below is not None:
        detail = "a deleted topic is purged whole; remove below or deleted"
        raise InvalidRequest(detail, code="invalid_member", location="/below")
    if body.deleted or (below is None and call.engine.topics.get(name) is None):
        return await _purge_deleted(call, name, body.topic_id or None)
    effects, _, status, _ = await call.change(PurgeTopic(name, body.topic_id or None, below))
    details = await _current_details(call, find_topic(call.engine, name))
    return Changed(effects, details, status)


async def _purge_deleted(call: Call, name: str, topic_id: str | None) -> Changed[Topic | None]:
    effects = await preview_deleted_topic_purge(
        call.broker, call.principal, check_topic_name(name), topic_id
    )
    if call.needs_preview and not effects:
        raise NotFound(f"there is no deleted topic {name!r} to purge", code="topic_not_found")
    if not call.may_apply(effects):
        return Changed(effects, None)
    purged = await call.broker.admin.topics.purge_deleted(name, topic_id)
    details = _details(call, purged)
    is_done = await call.broker.storage.history_purge.purge(name, call.warnings, purged["topic_id"])
    is_done &= await reclaim_space(call.broker.tiers.disk)
    details |= {"messages": 0, "bytes": 0, "partitions": []}
    return Changed(effects, details, 200 if is_done else 202)


@endpoint(
    "POST /v1/topics/{topic}:undelete",
    permission="manage",
    guard="local",
    errors=("invalid_topic", "invalid_parameter", "topic_not_found", "topic_conflict", "forbidden"),
)
async def undelete_topic(
    call: Call,
    name: str,
    topic_id: Annotated[str, Query("The topic to restore; by default the last one deleted.")]
    | None = None,
    rename: _Rename = False,
) -> Topic:
    """Restore a deleted topic during its grace period."""
    if rename and call.engine.topics.get(name) is not None:
        rights.require_manage(call.principal, f"{name}~restored-ID")
    if not rights.is_admin(call.principal) and call.broker.admin.topics.needs_admin_to_restore(
        name, topic_id
    ):
        raise rights.forbidden(call.principal, f"restore {name[:256]!r}, which an admin deleted")
    found = await call.broker.admin.topics.undelete(name, topic_id, rename=rename)
    return await _current_details(call, found)


@endpoint(
    "POST /v1/topics/{topic}:promote",
    permission="manage",
    errors=("invalid_topic", "topic_not_found", "not_mirror", "unavailable"),
)
async def promote_topic(call: Call, name: str) -> Changed[Topic]:
    """Make a mirror topic writable, and reject further imports."""
    promotion.find_mirror(call.engine, name)
    effects = await preview_topic_promote(call.broker, name)
    if call.may_apply(effects):
        broker = call.broker
        await promotion.promote_topic(
            call.engine, broker.admin.topics, broker.operations, name, broker.view.now_ns()
        )
    details = await _current_details(call, find_topic(call.engine, name))
    return Changed(effects, details)


async def _current_details(call: Call, topic: TopicInfo) -> Topic:
    topic = await refresh_topic(call.engine, call.broker.partitions, topic, call.warnings)
    return _details(call, topic)


def _details(call: Call, topic: TopicInfo) -> Topic:
    partitions = topic["partitions"]
    slots = call.view.cluster.slots([partition["slot"] for partition in partitions])
    config = {**topic["config"], "replicas": min(len(slot.replicas) for slot in slots)}
    if not rights.may_describe_configs(call.principal, [topic["name"]]):
        config = {key: config[key] for key in _ROUTING_SETTINGS}
    if not rights.may_describe(call.principal, topic["name"]):
        partitions = []
    return {
        "name": topic["name"],
        "topic_id": topic["topic_id"],
        "config": cast("TopicConfig", config),
        "created": rfc3339(topic["created_ns"]),
        "messages": sum(partition["records"] for partition in partitions),
        "bytes": sum(partition["bytes"] for partition in partitions),
        "partitions": list(map(_partition, partitions, slots, strict=False)),
    }


def _partition(partition: PartitionInfo, slot: SlotView) -> responses.Partition:
    described: responses.Partition = {
        "partition": partition["partition"],
        "leader": slot.leader,
        "replicas": slot.replicas,
        "isr": slot.in_sync,
        "epoch": partition["epoch"],
        "slot": partition["slot"],
        "low_offset": partition["low_offset"],
        "high_offset": partition["high_offset"],
        "oldest": rfc3339_or_none(partition["oldest_ns"]),
        "newest": rfc3339_or_none(partition["newest_ns"]),
        "tiers": _tiers(partition["tiers"]),
    }
    if "last_stable_offset" in partition:
        described["last_stable_offset"] = partition["last_stable_offset"]
    return described


def _tiers(tiers: UsageByTier) -> dict[str, object]:
    def describe(usage: TierUsage) -> dict[str, object]:
        return {
            "messages": usage["records"],
            "bytes": usage["bytes"],
            "oldest": rfc3339_or_none(usage["oldest_ns"]),
            "newest": rfc3339_or_none(usage["newest_ns"]),
        }

    on_disk = {"disk": describe(tiers["disk"])} if "disk" in tiers else {}
    in_cloud = {"cloud": describe(tiers["cloud"])} if "cloud" in tiers else {}
    return {"memory": describe(tiers["memory"]), **on_disk, **in_cloud}


def _summary(topic: TopicSummary) -> responses.TopicSummary:
    return cast(
        "responses.TopicSummary",
        {
            "name": topic["name"],
            "topic_id": topic["topic_id"],
            "partitions": topic["partitions"],
            "messages": topic["records"],
            "bytes": topic["bytes"],
            "tiers": _tiers(topic["tiers"]),
            "oldest": rfc3339_or_none(topic["oldest_ns"]),
            "newest": rfc3339_or_none(topic["newest_ns"]),
            "created": rfc3339(topic["created_ns"]),
            **({"deleted": rfc3339(topic["deleted_ns"])} if "deleted_ns" in topic else {}),
        },
    )
