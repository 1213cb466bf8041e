"""Upload everything that was published before a request, and report when the bucket has it.

Only the leaders keep state, and any node can poll them. A leader that does not know the flush,
because it is new or has restarted, uploads its whole log, which has all earlier messages.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.cloud.connection.peer_requests import (
    PollFlush,
)
from sprawl.cloud.plan.interfaces import LocalLog, Membership, Peers
from sprawl.cloud.stats import FlushProgress
from sprawl.common.model import short_id
from sprawl.errors import SprawlError
from sprawl.limits import SLOTS_COUNT

_FLUSHES_MAX: Final = 64


class Flushes:
    """Both sides of a flush: the poll of all leaders, and one leader's part.

    ``request_upload`` schedules the windows below an LSN. ``covered_lsn`` returns the end of the
    uploaded ones, and ``fault`` why uploads fail or wait, or "".
    """

    def __init__(
        self,
        log: LocalLog,
        membership: Membership,
        *,
        request_upload: Callable[[int], None],
        covered_lsn: Callable[[], int],
        fault: Callable[[], str],
        flush_metadata: Callable[[], Awaitable[None]],
    ) -> None:
        self._local_log: Final = log
        self._membership: Final = membership
        self._request_upload: Final = request_upload
        self._covered_lsn: Final = covered_lsn
        self._fault: Final = fault
        self._flush_metadata: Final = flush_metadata
        self._end_lsn_by_id: Final[dict[str, int]] = {}

    async def poll_cluster(self, flush_id: str) -> FlushProgress:
        """Advance a flush on every leader. Once all have finished, upload the metadata object."""
        try:
            peers = self._membership.peers() if self._local_log.disk.is_replica else None
            if peers is not None:
                reason = await self._poll_leaders(peers, flush_id)
            else:
                reason = await self.poll_local(flush_id)
            if reason:
                return FlushProgress("running", reason)
            await self._flush_metadata()
        except SprawlError as error:
            return FlushProgress("running", error.detail)
        return FlushProgress("completed")

    async def poll_local(self, flush_id: str) -> str:
        """Start uploading this node's log for a new id. Return why it is not uploaded yet, or ""."""
        log, ends = self._local_log, self._end_lsn_by_id
        if (end_lsn := ends.get(flush_id)) is None:
            end_lsn = ends[flush_id] = await log.disk.seal_until_now()
            if len(ends) > _FLUSHES_MAX:
                del ends[next(iter(ends))]
        covered_lsn = self._covered_lsn()
        windows = log.windows.overlapping(covered_lsn, end_lsn) if covered_lsn < end_lsn else ()
        if not (count := sum(1 for one in windows if one.records)):
            return ""
        if log.engine.storage.tail_lsn() < end_lsn:
            await log.disk.evict_memory()
        self._request_upload(end_lsn)
        return self._fault() or f"{count} {'window' if count == 1 else 'windows'} left to upload"

    async def _poll_leaders(self, peers: Peers, flush_id: str) -> str:
        before = _slots_by_leader(peers)
        reasons = await asyncio.gather(
            *(
                self.poll_local(flush_id)
                if node_id == peers.node_id
                else peers.call(node_id, PollFlush(flush_id))
                for node_id in before
            ),
            return_exceptions=True,
        )
        for node_id, reason in zip(before, reasons, strict=True):
            if isinstance(reason, BaseException) and not isinstance(reason, SprawlError):
                raise reason
            if text := reason.detail if isinstance(reason, SprawlError) else reason:
                return f"node {short_id(node_id)}: {text}"
        if before != _slots_by_leader(peers) or sum(map(len, before.values())) < SLOTS_COUNT:
            return "waiting for every slot to have a leader"
        return ""


def _slots_by_leader(peers: Peers) -> dict[str, frozenset[int]]:
    nodes = peers.node_id, *peers.uploaders()
    return {node_id: slots for node_id in nodes if (slots := frozenset(peers.uploads(node_id)))}
