"""List consumer groups in name order. A page token is the last name, so it is valid on any node."""

import asyncio
from base64 import b64decode, urlsafe_b64encode
from typing import Final

from msgspec.structs import replace

from sprawl.broker.groups.access import may_describe_group
from sprawl.broker.groups.monitor import GroupMonitor, GroupStatus
from sprawl.broker.groups.report import GroupReport, report_group
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.base import Caller
from sprawl.broker.operations.requests.groups import GroupEntry, GroupList, ListGroups
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest, Unavailable
from sprawl.security.principal import Principal


class GroupListing:
    """Lists the groups of this node or of the whole cluster."""

    def __init__(
        self,
        view: NodeView,
        router: OperationRouter,
        delivery: Subscriptions,
        groups: Groups,
        monitor: GroupMonitor,
    ) -> None:
        self._node_view: Final = view
        self._router: Final = router
        self._delivery: Final = delivery
        self._groups: Final = groups
        self._monitor: Final = monitor

    async def cluster_page(
        self, caller: Caller, prefix: str, page_token: str, limit: int, *, only_stuck: bool = False
    ) -> GroupList:
        """Return the groups that the caller may see, merged from the pages of all coordinators."""
        request = ListGroups(0, prefix, page_token, limit, only_stuck=only_stuck)
        table = self._node_view.cluster.table
        try:
            return await self._merge_pages(caller, request)
        except Unavailable:
            if self._node_view.cluster.table is table:
                raise
        # After a leadership change, no node may serve all the slots of one request.
        return await self._merge_pages(caller, request)

    async def _merge_pages(self, caller: Caller, request: ListGroups) -> GroupList:
        served, limit = frozenset(self._delivery.table.slots), request.limit
        pages = [await self._build_page(caller.principal, request)]
        # Building a page yields to the event loop, so this node may have lost slots meanwhile.
        served &= self._delivery.table.slots
        requests = [
            replace(request, leader_of=missing[-1], required_slots=missing)
            for slots in self._node_view.cluster.slots_by_leader().values()
            if (missing := tuple(slot for slot in slots if slot not in served))
        ]
        pages += await asyncio.gather(*(self._router.run(one, caller) for one in requests))
        # A group that is moving can be on two pages.
        by_name = {group.name: group for page in pages for group in page.groups}
        has_more = len(by_name) > limit or any(page.has_more for page in pages)
        found = [by_name[name] for name in sorted(by_name)[:limit]]
        return GroupList(found, has_more, self._node_view.node_id)

    async def local_page(self, principal: Principal | None, request: ListGroups) -> GroupList:
        """Return this node's groups. Raises Unavailable unless it serves the requested slots."""
        self._require_slots(request)
        page = await self._build_page(principal, request)
        self._require_slots(request)
        return page

    def _require_slots(self, request: ListGroups) -> None:
        # A new leader serves its empty slots before it has loaded those with groups.
        if not {request.leader_of, *request.required_slots} <= self._delivery.table.slots:
            raise not_leader_error()

    def entry(self, status: GroupStatus) -> GroupEntry:
        """Summarize a group that this node coordinates."""
        report = status.report
        return GroupEntry(
            report.name,
            report.state,
            self._node_view.node_id,
            list(report.topics),
            len(report.members),
            status.lag,
            status.lag_s,
            status.diagnosis,
        )

    async def _build_page(self, principal: Principal | None, request: ListGroups) -> GroupList:
        groups, after, limit = self._groups, _decode_token(request.page_token), request.limit
        names = (
            self._monitor.stuck_names(after)
            if request.only_stuck
            else groups.sorted_names(request.prefix, after)
        )
        reports: list[GroupReport] = []
        async for name in paced(names):
            if groups.exists(name) and may_describe_group(principal, groups, name):
                reports.append(report_group(groups, name))
                if len(reports) > limit:
                    break
        found = list(map(self.entry, await self._monitor.measure(reports[:limit], principal)))
        return GroupList(found, len(reports) > limit, self._node_view.node_id)


def next_page_token(page: GroupList) -> str | None:
    """Return the token of the page that follows, or None after the last page."""
    if not page.has_more:
        return None
    return urlsafe_b64encode(page.groups[-1].name.encode()).decode().rstrip("=")


def _decode_token(token: str) -> str:
    try:
        return b64decode(token + "=" * (-len(token) % 4), b"-_", validate=True).decode()
    except ValueError as error:
        detail = "invalid page_token; use next_page_token from the previous page"
        raise InvalidRequest(detail, code="invalid_parameter") from error
