"""Relay the steps of a backup from the node that ``sprawlctl`` calls to the slot leaders."""

from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.cluster.control import ClusterState
from sprawl.cluster.links import Links
from sprawl.common.model import COORDINATOR_SLOT, short_id
from sprawl.errors import ConnectionFailed, Timeout, Unavailable
from sprawl.limits import SNAPSHOT_HOLD_S
from sprawl.rpc.channels import Channel


class BackupRpc:
    """Sends and serves encoded backup steps. ``serve`` runs one on this node."""

    def __init__(
        self,
        links: Links,
        state: Callable[[], ClusterState],
        serve: Callable[[bytes], Awaitable[bytes]],
    ) -> None:
        self._links: Final = links
        self._state: Final = state
        self._serve: Final = serve
        links.on_request(Channel.BACKUP, self._handle)

    @property
    def has_peers(self) -> bool:
        """Whether the cluster has other members."""
        return bool(self._state().others)

    def leaders(self) -> list[str]:
        """Return the slot leaders, coordinator first, or [] without peers. Raises Unavailable."""
        state = self._state()
        if not state.others:
            return []
        if state.leader_id is None or None in state.leaders:
            raise Unavailable("some slots have no reachable leader", retry_after_s=1)
        coordinator = None if state.table is None else state.table.leader_id(COORDINATOR_SLOT)
        return sorted(filter(None, state.leaders), key=lambda one: (one != coordinator, one))

    async def call(self, node_id: str, body: bytes) -> bytes:
        """Run a step on a member, which may be this node."""
        if node_id == self._state().node_id:
            return await self._serve(body)
        try:
            return await self._links.call(node_id, Channel.BACKUP, body, SNAPSHOT_HOLD_S)
        except (ConnectionFailed, Timeout) as error:
            detail = f"node {short_id(node_id)} did not respond: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error

    async def _handle(self, _node_id: str, body: bytes) -> bytes:
        return await self._serve(body)
