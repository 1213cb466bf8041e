"""The requests with which the coordinator invites members to become storage nodes."""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.cluster.links import Links
from sprawl.cluster.replication.drivers.interfaces import ReplicatedLog
from sprawl.common.model import short_id
from sprawl.errors import (
    LinkBroken,
    NotAvailable,
    SprawlError,
)
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.cluster")
# Requests on the ack channel, each followed by the sender's bucket binding. The response is empty
# on success, or else the reason for the rejection.
_CAN_REPLICATE: Final = b"\1\6\0\0"
_REPLICATE: Final = b"\1\7\0\0"
_REQUEST_TIMEOUT_S: Final = 2.0


class AdmissionRpc:
    """Both sides of an invitation. ``accept`` durably makes this node a replica."""

    def __init__(
        self,
        node_id: str,
        storage: ReplicatedLog,
        links: Links,
        accept: Callable[[], Awaitable[None]],
    ) -> None:
        self._node_id: Final = node_id
        self._storage: Final = storage
        self._links: Final = links
        self._accept: Final = accept
        self.is_excluded = False
        """Whether this node has learned that it cannot store the cluster's log."""

    async def invite(self, node_id: str) -> str | None:
        """Ask a peer to become a replica of this log.

        Return "" if the peer accepts, its reason if it does not, or None if the request fails or
        the response is not UTF-8.
        """
        try:
            request = _REPLICATE + self._storage.identity
            response = await self._links.call(node_id, Channel.ACKS, request, _REQUEST_TIMEOUT_S)
            return response.decode()
        except SprawlError as error:
            _log.debug("node %s: %s", short_id(node_id), error.detail)
        except UnicodeDecodeError as error:
            _log.warning("node %s sent a response that is not UTF-8: %s", short_id(node_id), error)
        return None

    async def handle(self, _node_id: str, body: bytes) -> bytes:
        """Return why this node cannot replicate the sender's log, or an empty response."""
        request, identity = body[: len(_REPLICATE)], body[len(_REPLICATE) :]
        if request not in (_CAN_REPLICATE, _REPLICATE):
            raise LinkBroken("unknown replication request type")
        why = await self._storage.binding_conflict(identity)
        if not why and not self._storage.is_replica and not self._storage.is_empty:
            why = "its log contains data from before it joined"
        if why:
            self.is_excluded = True
            return why.encode()
        if request == _REPLICATE:
            await self._accept()
        return b""

    async def probe_coordinator(self, state: ClusterState) -> None:
        """Set ``is_excluded`` if the coordinator will never make this node a replica.

        A diskless node that accepted messages while it was alone runs without replication.
        """
        node_id, table = self._node_id, state.table
        if self._storage.is_replica or self.is_excluded or table is None:
            return
        coordinator = table.leader_id(0)
        if coordinator is None or coordinator == node_id or len(state.storage_nodes) > 1:
            return
        try:
            await self._links.call(coordinator, Channel.ACKS, _CAN_REPLICATE, _REQUEST_TIMEOUT_S)
        except SprawlError as error:
            if error.code == NotAvailable.default_code:
                self.is_excluded = True
