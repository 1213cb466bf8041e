"""Give the metadata Raft group a leader again after a majority of its voters is lost.

The survivor with the most up-to-date Raft log becomes the only voter, so no survivor has applied an
entry that is then overwritten. That holds only if every member is either connected or removed.
"""

import asyncio
from collections.abc import Collection
from typing import Final

import msgspec

from sprawl.cluster.control.commands import NodeId
from sprawl.cluster.links import Links
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.errors import Conflict
from sprawl.limits import CONTROL_TIMEOUT_S
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest, TextWire


class _RaftPosition(msgspec.Struct, array_like=True, order=True):
    term: int
    index: int


class _GetRaftPosition(PeerRequest[_RaftPosition], frozen=True):
    wire = TextWire(Channel.TABLE, CONTROL_TIMEOUT_S, b"raft position")


class _ForceQuorum(PeerRequest[None], frozen=True):
    wire = TextWire(Channel.TABLE, 2 * CONTROL_TIMEOUT_S, b"force quorum")
    lost: list[NodeId]


class QuorumRecovery:
    """Picks the survivor that restarts the Raft group, and serves the requests of that choice."""

    def __init__(self, node_id: str, links: Links, raft: RaftGroup) -> None:
        self._me: Final = node_id
        self._links: Final = links
        self._raft: Final = raft
        links.rpc.register(_GetRaftPosition, lambda *_: raft.control.last_position())
        links.rpc.register(_ForceQuorum, lambda _, request: self._force_quorum(request.lost))

    def missing(self, lost: Collection[str]) -> list[str]:
        """Return the members that are neither connected nor ``lost``."""
        return sorted(self._raft.state.others.difference(self._links.node_ids, lost))

    async def run(self, lost: Collection[str]) -> None:
        """Elect a Raft leader without the ``lost`` members. Raises Conflict, Timeout or Unavailable."""
        peers = sorted(self._raft.state.others.difference(lost))
        positions = {self._me: _RaftPosition(*await self._raft.control.last_position())}
        found = await asyncio.gather(
            *(self._links.rpc.call(one, _GetRaftPosition()) for one in peers)
        )
        positions.update(zip(peers, found, strict=True))
        chosen = max(positions, key=positions.__getitem__)
        if chosen == self._me:
            await self._force_quorum(lost)
        else:
            await self._links.rpc.call(chosen, _ForceQuorum(sorted(lost)))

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
