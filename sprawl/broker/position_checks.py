"""Keep a deposed leader from rejecting the offsets and partitions that its successor added."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from sprawl.broker.node_view import NodeView
from sprawl.broker.peers import Peers
from sprawl.errors import InvalidRequest, Unavailable


class LeadershipCheck:
    """Detects a failover that this node had not applied when the check was created."""

    def __init__(self, view: NodeView, peers: Peers | None) -> None:
        self._view: Final = view
        self._peers: Final = peers
        self._since_s: Final = time.monotonic()
        self._table_epoch: Final = view.cluster.table_epoch

    async def confirm(self) -> None:
        """Raise Unavailable if the slot table was stale, or if there is no quorum to tell."""
        has_quorum = self._peers is None or await self._peers.confirm_leadership(self._since_s)
        if not has_quorum or self._view.cluster.table_epoch != self._table_epoch:
            detail = "the position cannot be checked while leaders are changing; retry the request"
            raise Unavailable(detail, code="no_leader", retry_after_s=1)


@asynccontextmanager
async def confirm_rejected_position(view: NodeView, peers: Peers | None) -> AsyncIterator[None]:
    """Run a ``LeadershipCheck`` if the block rejects an offset or a partition as unknown."""
    check = LeadershipCheck(view, peers)
    try:
        yield
    except InvalidRequest as error:
        is_unknown_partition = error.location in {"/offsets", "/below"}
        if is_unknown_partition or error.code in {"offset_out_of_range", "invalid_cursor"}:
            await check.confirm()
        raise
