"""Handlers for ``/v1/consumer-groups``. A request for one group runs on its coordinator."""

import asyncio
from base64 import b64decode, urlsafe_b64encode
from functools import partial

from starlette.responses import Response

from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.groups.access import may_describe_group, require_describe_group, require_group
from sprawl.broker.groups.report import (
    Bounds,
    GroupReport,
    MemberReport,
    PartitionReport,
    fetch_bounds,
    report_group,
    report_with_assignments,
)
from sprawl.broker.pacing import paced
from sprawl.delivery.groups.offsets import group_not_found, subscription_of
from sprawl.delivery.subscriptions.live import not_leader_error
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.edge.request.query import flag, integer
from sprawl.edge.schemas.groups import (
    ConsumerGroup,
    GroupMember,
    GroupPage,
    GroupPartition,
    GroupSummary,
)
from sprawl.errors import InvalidRequest
from sprawl.limits import SLOTS_COUNT, TOPICS_PAGE_DEFAULT, TOPICS_PAGE_MAX


async def page(call: Call) -> Response:
    """Return one page of groups, merged from the pages of all coordinators."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    # The engine has already routed the request by this parameter.
    leader_of = integer(call.query, "leader_of", -1, 0, SLOTS_COUNT - 1)
    served = frozenset(call.context.delivery.table.slots)
    if leader_of >= 0 and leader_of not in served:
        # A new leader has not loaded its groups yet, so its page would be incomplete.
        raise not_leader_error()
    pages = [await _local_page(call, limit)]
    if leader_of < 0:
        pages += await _remote_pages(call, served)
    # A group that is moving can be on two pages.
    by_name = {group["name"]: group for one in pages for group in one["groups"]}
    has_more = len(by_name) > limit or any(one["next_page_token"] for one in pages)
    found = [by_name[name] for name in sorted(by_name)[:limit]]
    return json_response(_page(call, found, has_more=has_more))


async def get(call: Call) -> Response:
    """Return a group with its members and offsets."""
    name, groups = call.path["group"], call.context.groups
    call.context.delivery.check_here(subscription_of(name))
    require_describe_group(call.principal, groups, name)
    if not groups.exists(name):
        raise group_not_found(name)
    report = await report_with_assignments(call.engine, groups, name)
    bounds = await fetch_bounds(call.engine, call.context.partitions, [report])
    details: ConsumerGroup = {
        **_summary(call, report, bounds),
        "generation": report.generation,
        "assignor": report.assignor,
        "members": [_member(one) for one in report.members],
        "partitions": [_partition(one, bounds) for one in report.partitions],
    }
    return json_response(details)


async def delete(call: Call) -> Response:
    """Delete a group and its offsets."""
    name = call.path["group"]
    call.context.delivery.check_here(subscription_of(name))
    require_group(call.principal, call.context.authenticator, call.context.groups, name)
    call.context.groups.delete(name, force=flag(call.query, "force"))
    await call.wait_durable()
    return Response(status_code=204)


async def _local_page(call: Call, limit: int) -> GroupPage:
    groups, prefix = call.context.groups, call.query.get("prefix", "")
    after = _decode_token(call.query.get("page_token", ""))
    ordered = sorted(name for name in groups.names() if name > after and name.startswith(prefix))
    reports: list[GroupReport] = []
    async for name in paced(ordered):
        if groups.exists(name) and may_describe_group(call.principal, groups, name):
            reports.append(report_group(groups, name))
            if len(reports) > limit:
                break
    bounds = await fetch_bounds(call.engine, call.context.partitions, reports[:limit])
    found = [_summary(call, report, bounds) async for report in paced(reports[:limit])]
    return _page(call, found, has_more=len(reports) > limit)


async def _remote_pages(call: Call, served: frozenset[int]) -> list[GroupPage]:
    """Repeat the request, with the caller's rights, on each leader of a slot not served here."""
    assert call.context.connect_as is not None, "the HTTP port always has a loopback connector"
    api = ClusterApi(partial(call.context.connect_as, (call.peer, 0), call.guard))
    slots = enumerate(call.view.cluster.slots())
    by_leader = {slot.leader: number for number, slot in slots if number not in served}
    pages: list[GroupPage] = await asyncio.gather(
        *(api.get(call.url_path, {**call.query, "leader_of": at}) for at in by_leader.values())
    )
    return pages


def _page(call: Call, found: list[GroupSummary], *, has_more: bool) -> GroupPage:
    token = urlsafe_b64encode(found[-1]["name"].encode()).decode().rstrip("=") if has_more else None
    return {"groups": found, "next_page_token": token, "node_id": call.view.node_id}


def _decode_token(token: str) -> str:
    try:
        return b64decode(token + "=" * (-len(token) % 4), b"-_", validate=True).decode()
    except ValueError as error:
        detail = "invalid page_token; use next_page_token from the previous page"
        raise InvalidRequest(detail, code="invalid_parameter") from error


def _summary(call: Call, report: GroupReport, bounds: Bounds) -> GroupSummary:
    return {
        "name": report.name,
        "state": report.state,
        "coordinator": call.view.node_id,
        "topics": list(report.topics),
        "members_count": len(report.members),
        "lag": report.lag(bounds),
    }


def _member(member: MemberReport) -> GroupMember:
    return {
        "member_id": member.member_id,
        "instance_id": member.instance_id,
        "client_id": member.client_id,
        "host": member.host,
        "partitions_count": len(member.partitions),
    }


def _partition(report: PartitionReport, bounds: Bounds) -> GroupPartition:
    committed = report.committed
    return {
        "topic": report.topic,
        "partition": report.partition,
        "committed_offset": None if committed is None else committed.offset,
        "end_offset": report.end_offset(bounds),
        "lag": report.lag(bounds),
        "member_id": report.member_id,
        "committed": None if committed is None else rfc3339(committed.at_ns),
    }
