"""The peer requests of log repair: fetch copies of entries, and accept a data loss."""

import asyncio
from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from sprawl.cluster.links import Links
from sprawl.cluster.replication.replicator import Replicator
from sprawl.common.model import short_id
from sprawl.errors import Conflict, SprawlError, Unavailable
from sprawl.limits import REMOTE_FETCH_BATCHES_MAX, SNAPSHOT_TIMEOUT_S
from sprawl.log.repair.messages import Entries, PeerCopies, Wanted
from sprawl.log.snapshot.messages import SlotList
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, Wire

_WIRE: Final = Wire(Channel.REPLICATION, SNAPSHOT_TIMEOUT_S, b"repair")


class FetchEntries(PeerRequest[Entries], tag=1, frozen=True):
    """Return copies of entries."""

    wire = _WIRE
    wanted: Annotated[list[Wanted], Meta(max_length=REMOTE_FETCH_BATCHES_MAX)]


class LossAccepted(Struct, array_like=True):
    """The slots that were waiting for a node's log."""

    slots: SlotList


class AcceptLoss(PeerRequest[LossAccepted], tag=2, frozen=True):
    """Let the leaderless slots continue without the receiver's corrupt log."""

    wire = _WIRE


class RepairRpc:
    """Sends repair requests to the other storage nodes."""

    def __init__(self, replicator: Replicator, links: Links) -> None:
        self._replicator: Final = replicator
        self._links: Final = links

    def _peers(self) -> list[str]:
        context = self._replicator.context
        if context.table is None or not context.is_metadata_current:
            raise Unavailable("the cluster's members are not known yet", retry_after_s=1)
        return sorted(self._replicator.storage_nodes - {context.me})

    async def fetch(self, wanted: Sequence[Wanted]) -> PeerCopies:
        """Ask all peers for entries. Raises Unavailable until the members are known."""
        copies, peers = PeerCopies(), self._peers()
        copies.entries.is_partial = len(wanted) > REMOTE_FETCH_BATCHES_MAX
        request = FetchEntries(list(wanted[:REMOTE_FETCH_BATCHES_MAX]))

        async def ask(name: str) -> None:
            try:
                copies.add(name, await self._call(name, request))
            except SprawlError:
                copies.unreachable.append(name)

        await asyncio.gather(*map(ask, peers))
        return copies

    async def accept_loss(self) -> set[int]:
        """Tell all peers to accept the loss, and return the slots that were waiting for them.

        Raises Conflict if a node that may have the messages is unreachable.
        """
        peers, connected = self._peers(), self._replicator.context.connected
        if missing := ", ".join(short_id(name) for name in peers if name not in connected):
            raise Conflict(
                f"{missing} is unreachable and may have the messages: start it, or remove it "
                "if it is permanently lost",
                code="last_replica",
            )
        responses = [await self._call(name, AcceptLoss()) for name in peers]
        return {slot for response in responses for slot in response.slots}

    async def _call[T](self, name: str, request: PeerRequest[T]) -> T:
        if name not in self._replicator.context.connected:
            raise Unavailable(f"node {short_id(name)} is not connected", retry_after_s=1)
        return await self._links.rpc.call(name, request)
