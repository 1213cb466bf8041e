"""Keep a deposed leader from rejecting the offsets and partitions that its successor added."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sprawl.broker.node_view import NodeView
from sprawl.broker.peers import Peers
from sprawl.errors import InvalidRequest, Unavailable


@asynccontextmanager
async def confirming_rejections(view: NodeView, peers: Peers | None) -> AsyncIterator[None]:
    """Replace an InvalidRequest from the block with Unavailable if the slot table was stale."""
    since_s, table_epoch = time.monotonic(), view.cluster.table_epoch
    try:
        yield
    except InvalidRequest as error:
        has_quorum = peers is None or await peers.confirm_leadership(since_s)
        if has_quorum and view.cluster.table_epoch == table_epoch:
            raise
        detail = "the position cannot be checked while leaders are changing; retry the request"
        raise Unavailable(detail, code="no_leader", retry_after_s=1) from error
