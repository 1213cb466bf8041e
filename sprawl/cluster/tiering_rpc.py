"""The cloud tier's view of the cluster, and its access to other nodes. See docs/design/cloud.md."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NoReturn

from sprawl._native import SlotTable
from sprawl.cloud.connection.binding_plan import BucketStatus
from sprawl.cloud.connection.peer_requests import (
    GetBucketStatus,
    ReadEntry,
)
from sprawl.cluster.control import ClusterState
from sprawl.cluster.links import Links
from sprawl.common.model import CLOUD_TIER_OFF, PEER_OFFLINE, short_id, slot_numbers
from sprawl.errors import NotAvailable, SprawlError, Unavailable
from sprawl.limits import CLOUD_RPC_TIMEOUT_S
from sprawl.rpc.channels import Channel
from sprawl.rpc.leaders import no_leader_error
from sprawl.rpc.request import PeerRequest, Wire

if TYPE_CHECKING:
    # A node imports this only if it has a cloud tier.
    from sprawl.cloud.tier import CloudTier

_log: Final = logging.getLogger("sprawl.cluster")


class _AnyCloudRequest(PeerRequest[None], frozen=True):
    """The fallback for unregistered tags on the channel, because it has no tag itself."""

    wire = Wire(Channel.CLOUD, CLOUD_RPC_TIMEOUT_S)


class TieringRpc:
    """Implements ``cloud.plan.interfaces.Peers``, and has the cloud tier serve this node's peers.

    ``state()`` returns the latest Raft state, which may date from the previous run until
    ``has_booted()``. Only a node that ``has_disk`` can have a cloud tier.
    """

    def __init__(
        self,
        node_id: str,
        links: Links,
        state: Callable[[], ClusterState],
        cloud: CloudTier | None,
        *,
        has_disk: bool = True,
        has_booted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.node_id: Final = node_id
        self._rpc: Final = links.rpc
        self._state: Final = state
        self._has_booted: Final = has_booted
        self._last_seen_state: ClusterState | None = None
        self._uploads: dict[str, dict[int, int]] = {}
        if cloud is None:
            statuses = [BucketStatus(CLOUD_TIER_OFF)] if has_disk else []
            links.rpc.register(GetBucketStatus, lambda *_: statuses)
            links.rpc.register(ReadEntry, lambda *_: b"")
            links.rpc.register(_AnyCloudRequest, self._reject)
        else:
            from sprawl.cloud.peer_handlers import register_handlers

            register_handlers(links.rpc, cloud, self)

    @property
    def cluster_id(self) -> str:
        """The cluster id. Raises Unavailable until it is known."""
        self._require_slot_table()
        return self._state().cluster_id

    def is_remote(self, slot: int) -> bool:
        """Return True if this node does not lead the slot."""
        return self._require_slot_table().leader_id(slot) != self.node_id

    def coordinator(self) -> tuple[str | None, int]:
        """Return the coordinator (the leader of slot 0) and its epoch."""
        table = self._require_slot_table()
        return table.leader_id(0), table.epoch(0)

    def uploads(self, node_id: str) -> Mapping[int, int]:
        """Return the slots that a node leads, and therefore uploads, with their epochs.

        The same object is returned until the Raft state changes.
        """
        if (state := self._state()) is not self._last_seen_state:
            self._uploads, self._last_seen_state = {}, state
        if node_id not in self._uploads:
            index = state.slot_index
            has_coordinator = state.table is not None and state.table.leader_id(0) is not None
            led = slot_numbers(index.by_leader.get(node_id, 0)) if has_coordinator else ()
            self._uploads[node_id] = {slot: index.entries[slot].epoch for slot in led}
        return self._uploads[node_id]

    async def call[Result](self, node_id: str, request: PeerRequest[Result]) -> Result:
        """Send a request to a peer, and return its result."""
        return await self._rpc.call(node_id, request)

    async def call_coordinator[Result](self, request: PeerRequest[Result]) -> Result:
        """Send a request to the coordinator, which must be another node."""
        if (coordinator := self.coordinator()[0]) is None:
            raise no_leader_error("slot 0 has no leader")
        return await self._rpc.call(coordinator, request)

    def uploaders(self) -> list[str]:
        """Return the peers that currently upload at least one slot."""
        others = sorted(self._state().members.keys() - {self.node_id})
        return [node_id for node_id in others if self.uploads(node_id)]

    async def bucket_statuses(self, identity: str) -> dict[str, BucketStatus]:
        """Ask every peer with a disk tier which bucket it sees and which one its log uses.

        ``identity`` is a proposed bucket identity (cluster id and history id), or empty. A peer that
        has none yet adopts it permanently if its bucket matches. Raises Unavailable while the
        member list may be outdated.
        """
        if not self._has_booted():
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        self._require_slot_table()
        others = sorted(self._state().members.keys() - {self.node_id})
        statuses = await asyncio.gather(
            *(self._peer_status(node_id, identity) for node_id in others)
        )
        return {name: one for name, one in zip(others, statuses, strict=True) if one is not None}

    async def _peer_status(self, node_id: str, identity: str) -> BucketStatus | None:
        try:
            statuses = await self.call(node_id, GetBucketStatus(identity))
        except SprawlError as error:
            _log.debug(
                "node %s did not report its bucket status: %s", short_id(node_id), error.detail
            )
            return BucketStatus(PEER_OFFLINE)
        return statuses[0] if statuses else None

    async def read_entry(self, topic_id: int, partition: int, offset: int) -> bytes:
        """Fetch a locally unreadable batch from a peer. Return b"" if no peer has it.

        Raises Unavailable if a peer that might have it does not respond.
        """
        self._require_slot_table()
        failure = ""
        for node_id in sorted(self._state().members.keys() - {self.node_id}):
            try:
                if found := await self.call(node_id, ReadEntry(topic_id, partition, offset)):
                    return found
            except SprawlError as error:
                failure = f"node {short_id(node_id)} did not return it: {error.detail}"
        if failure:
            raise Unavailable(
                f"offset {offset} of topic id {topic_id:x}, partition {partition}, cannot be read here, "
                f"and {failure}",
                retry_after_s=1,
            )
        return b""

    def _require_slot_table(self) -> SlotTable:
        table = self._state().table
        if table is None:
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        return table

    def _reject(self, _sender: str, _request: _AnyCloudRequest) -> NoReturn:
        raise NotAvailable(f"node {short_id(self.node_id)} has no cloud tier")
