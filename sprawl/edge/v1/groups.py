"""Handlers for ``/v1/consumer-groups``. A request for one group runs on its coordinator."""

from collections.abc import Collection
from typing import cast

from msgspec import structs
from starlette.responses import Response

from sprawl.broker.effects.groups import preview_group_delete
from sprawl.broker.groups.access import (
    require_delete_group,
    require_describe_group,
    require_group,
    require_reset_group,
)
from sprawl.broker.groups.listing import next_page_token
from sprawl.broker.groups.report import (
    Bounds,
    MemberReport,
    PartitionReport,
    report_with_assignments,
)
from sprawl.broker.operations.requests.groups import GroupEntry, ListGroups
from sprawl.broker.subscriptions.access import require_manage
from sprawl.delivery.groups.names import group_not_found, group_subscription_name
from sprawl.edge.request.authorized_operations import authorized_operations
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.edge.request.previews import effects_response
from sprawl.edge.request.query import flag, integer
from sprawl.edge.schemas.authorization import WithAuthorizedOperations
from sprawl.edge.schemas.groups import (
    ConsumerGroup,
    GroupMember,
    GroupPage,
    GroupPartition,
    GroupSummary,
)
from sprawl.limits import SLOTS_COUNT, TOPICS_PAGE_DEFAULT, TOPICS_PAGE_MAX
from sprawl.security import rights


async def page(call: Call) -> Response:
    """Return one page of groups, merged from the pages of all coordinators."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    # The engine has already routed the request by this parameter.
    leader_of = integer(call.query, "leader_of", -1, 0, SLOTS_COUNT - 1)
    prefix, token = call.query.get("prefix", ""), call.query.get("page_token", "")
    listing = call.broker.monitoring.group_listing
    if leader_of < 0:
        found = await listing.cluster_page(call.caller, prefix, token, limit)
    else:
        found = await listing.local_page(
            call.principal, ListGroups(leader_of, prefix, token, limit)
        )
    document: GroupPage = {
        "groups": [_summary(one) for one in found.groups],
        "next_page_token": next_page_token(found),
        "node_id": found.node_id,
    }
    return json_response(document)


async def diagnoses(call: Call) -> Response:
    """Return one page of the warnings about the groups that the caller may see."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    caller, token = call.caller, call.query.get("page_token", "")
    found = await call.broker.monitoring.group_listing.cluster_page(
        caller, "", token, limit, only_stuck=True
    )
    listed = [
        {"group": one.name, **structs.asdict(one.diagnosis)}
        for one in found.groups
        if one.diagnosis is not None and one.diagnosis.severity == "warning"
    ]
    return json_response({"diagnoses": listed, "next_page_token": next_page_token(found)})


async def get(call: Call) -> Response:
    """Return a group with its members and offsets."""
    name, groups = call.path["group"], call.broker.groups
    call.broker.delivery.require_local_slot(group_subscription_name(name))
    require_describe_group(call.principal, groups, name)
    if not groups.exists(name):
        raise group_not_found(name)
    report = await report_with_assignments(call.engine, groups, name)
    (status,) = await call.broker.monitoring.group_monitor.measure([report], call.principal)
    lags_s = {(one.topic, one.partition): one.lag_s for one in status.partitions}
    stalled = {(one.topic, one.partition): one.offset for one in status.stalled}
    details: ConsumerGroup = {
        **_summary(call.broker.monitoring.group_listing.entry(status)),
        "generation": report.generation,
        "assignor": report.assignor,
        "members": [_member(one) for one in report.members],
        "partitions": [
            _partition(one, status.bounds, lags_s.get((one.topic, one.partition), 0))
            for one in status.report.partitions
        ],
        **_authorized_operations(call, name, report.topics),
    }
    for row in details["partitions"]:
        if (offset := stalled.get((row["topic"], row["partition"]))) is not None:
            row["stalled_offset"] = offset
    return json_response(details)


async def delete(call: Call) -> Response:
    """Delete a group and its offsets."""
    name, broker, is_forced = call.path["group"], call.broker, flag(call.query, "force")

    def check() -> None:
        broker.delivery.require_local_slot(group_subscription_name(name))
        require_delete_group(call.principal, broker.authenticator, broker.groups, name)
        if not broker.groups.exists(name):
            raise group_not_found(name)
        if not is_forced:
            broker.groups.require_no_members(name)

    check()
    effects = await preview_group_delete(broker, call.principal, name)
    if call.may_apply(effects):
        # During the wait, the group may have moved or changed.
        check()
        broker.groups.delete(name, force=is_forced)
        await broker.wait_durable()
    return effects_response(call, effects, status=204)


def _authorized_operations(
    call: Call, name: str, topics: Collection[str]
) -> WithAuthorizedOperations:
    principal, broker = call.principal, call.broker

    def require_reset() -> None:
        rights.require_read(principal, *topics)
        require_group(principal, broker.authenticator, broker.groups, name, topics)
        require_reset_group(principal, broker.groups, name)
        if group_subscription_name(name) in broker.delivery:
            require_manage(principal, broker.delivery, group_subscription_name(name))

    return authorized_operations(
        call,
        reset=require_reset,
        delete=lambda: require_delete_group(principal, broker.authenticator, broker.groups, name),
    )


def _summary(group: GroupEntry) -> GroupSummary:
    diagnosis = None if group.diagnosis is None else structs.asdict(group.diagnosis)
    return cast("GroupSummary", structs.asdict(group) | {"diagnosis": diagnosis})


def _member(member: MemberReport) -> GroupMember:
    return {
        "member_id": member.member_id,
        "instance_id": member.instance_id,
        "client_id": member.client_id,
        "host": member.host,
        "partitions_count": len(member.partitions),
    }


def _partition(report: PartitionReport, bounds: Bounds, lag_s: float) -> GroupPartition:
    committed, lag = report.committed, None if report.is_start_unknown else report.lag(bounds)
    return {
        "topic": report.topic,
        "partition": report.partition,
        "committed_offset": None if committed is None else committed.offset,
        "end_offset": report.end_offset(bounds),
        "lag": lag,
        "lag_s": None if lag is None else lag_s,
        "member_id": report.member_id,
        "committed": None if committed is None else rfc3339(committed.at_ns),
    }
