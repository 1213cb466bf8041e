"""Keep nodes of an earlier release out of a cluster that is not finalized at the base level.

Such a node may be unable to read this node's records, or may replicate them to one that cannot.
Raft does not prevent that: it admits a node at any level that a member still announces.
"""

from collections.abc import Collection
from typing import Final

from sprawl.cluster.addresses import Address, format_address
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Identity, Links
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.membership.join_protocol import JoinResponse, query_cluster
from sprawl.cluster.membership.local_node import LocalNode
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.common.features import BASE_FEATURE_LEVEL, BASE_RELEASE
from sprawl.errors import StartError


def is_finalized(members: Collection[Member]) -> bool:
    """Return whether every member announces the base level. Raft then admits no lower one."""
    return min((member.feature_level for member in members), default=0) >= BASE_FEATURE_LEVEL


def is_old_cluster(response: JoinResponse) -> bool:
    """Return whether an earlier release has responded for a cluster that is not finalized."""
    is_old = response.base_level < BASE_FEATURE_LEVEL
    return (
        is_old
        and bool(response.members and response.cluster_id)
        and not is_finalized(response.members)
    )


def old_cluster_error(address: Address, *, is_data_unchanged: bool = False) -> StartError:
    """Return the error that stops a node because an old peer is running at ``address``."""
    unchanged = "This node has not changed its data. " if is_data_unchanged else ""
    return StartError(
        f"the node at {format_address(*address)} runs version {BASE_RELEASE} or earlier, and its "
        f"cluster is not finalized at feature level {BASE_FEATURE_LEVEL}. {unchanged}"
        f"Either run version {BASE_RELEASE} on every node and finalize with "
        "`sprawlctl cluster upgrade`, or take a backup, stop all nodes and start them all with "
        "this version",
        code="cannot_join",
    )


class OldPeerGuard:
    """Decides whether a peer with a lower base level may have a link."""

    def __init__(self, node: LocalNode, links: Links, raft: RaftGroup, *, spawn: Spawn) -> None:
        self._node: Final = node
        self._links: Final = links
        self._raft: Final = raft
        self._spawn: Final = spawn
        self._is_finalized = False
        self._queried: Final[set[Address]] = set()

    def accepts(self, peer: Identity) -> bool:
        """Return True if the cluster is known to be finalized. Otherwise ask the peer as well.

        The local Raft state may be stale, and cannot catch up without a link.
        """
        self._is_finalized = self._is_finalized or self._is_finalized_locally()
        if not self._is_finalized and peer.address not in self._queried:
            self._queried.add(peer.address)
            self._spawn("cluster.old_peer", self._query(peer.address))
        return self._is_finalized

    def _is_finalized_locally(self) -> bool:
        joined = self._raft.load_join_response()
        was_finalized = joined is not None and is_finalized(joined.members)
        return was_finalized or is_finalized(self._raft.state.members.values())

    async def _query(self, address: Address) -> None:
        try:
            response = await query_cluster(self._links, address, self._node.member)
        finally:
            self._queried.remove(address)
        if response is not None and response.cluster_id == self._links.identity().cluster_id:
            self._is_finalized |= is_finalized(response.members)
