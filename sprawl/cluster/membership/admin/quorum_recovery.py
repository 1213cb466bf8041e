"""Give the metadata Raft group a leader again after a majority of its voters is lost.

The survivor with the most up-to-date Raft log becomes the only voter, so no survivor has applied an
entry that is then overwritten. That holds only if every member is either connected or removed.
"""

import asyncio
from collections.abc import Collection
from typing import Final

import msgspec

from sprawl.cluster.control.commands import NodeId
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.errors import Conflict, LinkBroken
from sprawl.limits import CONTROL_TIMEOUT_S
from sprawl.util.decoding import prepared

# Request bodies on the ``TABLE`` channel. The ids of the lost members follow ``_FORCE_QUORUM``.
_RAFT_POSITION: Final = b"raft position"
_FORCE_QUORUM: Final = b"force quorum"


def is_recovery_request(request: bytes) -> bool:
    """Return True if a request on the ``TABLE`` channel is for ``QuorumRecovery``."""
    return request.startswith((_RAFT_POSITION, _FORCE_QUORUM))


class QuorumRecovery:
    """Picks the survivor that restarts the Raft group, and serves the requests of that choice."""

    def __init__(self, node_id: str, links: Links, raft: RaftGroup) -> None:
        self._me: Final = node_id
        self._links: Final = links
        self._raft: Final = raft

    def missing(self, lost: Collection[str]) -> list[str]:
        """Return the members that are neither connected nor ``lost``."""
        return sorted(self._raft.state.others.difference(self._links.node_ids, lost))

    async def run(self, lost: Collection[str]) -> None:
        """Elect a Raft leader without the ``lost`` members. Raises Conflict, Timeout or Unavailable."""
        peers = sorted(self._raft.state.others.difference(lost))
        positions = {self._me: await self._raft.control.last_position()}
        found = await asyncio.gather(*map(self._fetch_position, peers))
        positions.update(zip(peers, found, strict=True))
        chosen = max(positions, key=positions.__getitem__)
        if chosen == self._me:
            await self._force_quorum(lost)
        else:
            request = _FORCE_QUORUM + msgspec.msgpack.encode(sorted(lost))
            await self._links.call(chosen, Channel.TABLE, request, 2 * CONTROL_TIMEOUT_S)

    async def handle(self, request: bytes) -> bytes:
        """Serve a peer's request. Raises LinkBroken if it is malformed."""
        if request.startswith(_RAFT_POSITION):
            return msgspec.msgpack.encode(await self._raft.control.last_position())
        try:
            lost = msgspec.msgpack.decode(
                request.removeprefix(_FORCE_QUORUM), type=prepared(list[NodeId])
            )
        except ValueError as error:
            raise LinkBroken("invalid list of lost members") from error
        await self._force_quorum(lost)
        return b""

    async def _fetch_position(self, node_id: str) -> tuple[int, int]:
        data = await self._links.call(node_id, Channel.TABLE, _RAFT_POSITION, CONTROL_TIMEOUT_S)
        try:
            term, index, *_ = msgspec.msgpack.decode(data, type=list[int])
        except ValueError as error:
            raise LinkBroken(f"invalid Raft position from node {node_id}") from error
        return term, index

    async def _force_quorum(self, lost: Collection[str]) -> None:
        if missing := self.missing(lost):
            reason = (
                f"{self._me} has the latest cluster metadata, but cannot reach "
                f"{', '.join(missing)}: start them, or run the removals on the host of {self._me}"
            )
        else:
            reason = await self._raft.control.force_quorum()
        if reason:
            raise Conflict(reason, code="cannot_force")
