"""Stop a node that was started from a copy of a running node's data directory."""

from collections.abc import Callable
from typing import Final

from sprawl.cluster.addresses import format_address
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Links
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.membership.join_protocol import query_cluster
from sprawl.cluster.membership.local_node import Lifecycle
from sprawl.cluster.membership.peers import Peers
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.errors import SprawlError, StartError

# Peers must reject the id for this long before the node exits. By then they have dropped their
# links to a process that has merely died.
_CONFIRM_S: Final = 3.0


class DuplicateIdGuard:
    """Handles links that are rejected because another process uses this node's id."""

    def __init__(
        self,
        me: Member,
        links: Links,
        raft: RaftGroup,
        peers: Peers,
        lifecycle: Lifecycle,
        *,
        spawn: Spawn,
        on_fatal: Callable[[SprawlError], None],
    ) -> None:
        self.reason = ""
        """A description of the conflict, or "" if there is none."""
        self._me: Final = me
        self._links: Final = links
        self._raft: Final = raft
        self._peers: Final = peers
        self._lifecycle: Final = lifecycle
        self._spawn: Final = spawn
        self._on_fatal: Final = on_fatal

    def link_up(self) -> None:
        """Clear the conflict, because a peer has accepted this process."""
        self.reason = ""

    def on_rejected(self, node_id: str, duration_s: float) -> None:
        """Check in the background why a peer has rejected this node's id for ``duration_s``."""
        if not self._lifecycle.is_serving:
            return
        members = self._raft.state.members
        if not members and (joined := self._raft.load_join_response()):
            # The rejection came before any Raft entry.
            members = {member.node_id: member for member in joined.members}
        if peer := members.get(node_id):
            self._spawn("cluster.duplicate_id", self._check(peer, duration_s))

    async def _check(self, peer: Member, duration_s: float) -> None:
        address = await self._find_other_process(peer)
        if address is None or peer.node_id in self._links.node_ids:
            return
        self.reason = (
            f"another node with the id {self._me.node_id} is running at {address}: this one has a "
            "copy of its data directory. To add a node, give it an empty -diskStoragePath and a "
            "-nodeId of its own"
        )
        if duration_s >= _CONFIRM_S:
            # Otherwise it would replace the original, with a stale log, during any brief outage.
            if self._peers.gossip is not None:
                self._peers.gossip.stop()
            self._on_fatal(StartError(self.reason, code="cannot_join"))

    async def _find_other_process(self, peer: Member) -> str | None:
        """Return the address that ``peer`` has for this node id; None if unknown or our own."""
        me = self._me
        # A failed query is repeated at the next rejection.
        response = await query_cluster(self._links, (peer.host, peer.port), me)
        for known in response.members if response else ():
            if known.node_id == me.node_id:
                if (known.host, known.port, known.boot_count) == (me.host, me.port, me.boot_count):
                    return None
                return format_address(known.host, known.port)
        return None
