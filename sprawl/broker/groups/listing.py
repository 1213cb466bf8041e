"""List consumer groups in name order. A page token is the last name, so it is valid on any node."""

import asyncio
from base64 import b64decode, urlsafe_b64encode
from typing import Final

from sprawl.broker.engine import Engine
from sprawl.broker.groups.access import may_describe_group
from sprawl.broker.groups.report import Bounds, GroupReport, fetch_bounds, report_group
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests import Caller, GroupEntry, GroupList, ListGroups
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offsets import Groups
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import InvalidRequest, Unavailable
from sprawl.security.principal import Principal


class GroupListing:
    """Lists the groups of this node or of the whole cluster."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        router: OperationRouter,
        delivery: Subscriptions,
        groups: Groups,
        partitions: Partitions | None,
    ) -> None:
        self._engine: Final = engine
        self._node_view: Final = view
        self._router: Final = router
        self._delivery: Final = delivery
        self._groups: Final = groups
        self._remote_partitions: Final = partitions

    async def cluster_page(
        self, caller: Caller, prefix: str, page_token: str, limit: int
    ) -> GroupList:
        """Return the groups that the caller may see, merged from the pages of all coordinators."""
        table = self._node_view.cluster.table
        try:
            return await self._merge_pages(caller, prefix, page_token, limit)
        except Unavailable:
            if self._node_view.cluster.table is table:
                raise
        # After a leadership change, no node may serve all the slots of one request.
        return await self._merge_pages(caller, prefix, page_token, limit)

    async def _merge_pages(
        self, caller: Caller, prefix: str, page_token: str, limit: int
    ) -> GroupList:
        served = frozenset(self._delivery.table.slots)
        pages = [await self._build_page(caller.principal, prefix, page_token, limit)]
        # Building a page yields to the event loop, so this node may have lost slots meanwhile.
        served &= self._delivery.table.slots
        requests = [
            ListGroups(missing[-1], prefix, page_token, limit, missing)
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
        page = await self._build_page(principal, request.prefix, request.page_token, request.limit)
        self._require_slots(request)
        return page

    def _require_slots(self, request: ListGroups) -> None:
        # A new leader serves its empty slots before it has loaded those with groups.
        if not {request.leader_of, *request.required_slots} <= self._delivery.table.slots:
            raise not_leader_error()

    def entry(self, report: GroupReport, bounds: Bounds) -> GroupEntry:
        """Summarize a group that this node coordinates."""
        return GroupEntry(
            report.name,
            report.state,
            self._node_view.node_id,
            list(report.topics),
            len(report.members),
            report.lag(bounds),
        )

    async def _build_page(
        self, principal: Principal | None, prefix: str, page_token: str, limit: int
    ) -> GroupList:
        groups, after = self._groups, _decode_token(page_token)
        reports: list[GroupReport] = []
        async for name in paced(groups.sorted_names(prefix, after)):
            if groups.exists(name) and may_describe_group(principal, groups, name):
                reports.append(report_group(groups, name))
                if len(reports) > limit:
                    break
        bounds = await fetch_bounds(self._engine, self._remote_partitions, reports[:limit])
        found = [self.entry(report, bounds) async for report in paced(reports[:limit])]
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
