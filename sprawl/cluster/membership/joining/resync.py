"""Detect a stale data directory before the node votes, and rejoin with an empty one.

A stale member is replaced only while other nodes lead and store all of its slots and have a
majority without it.

A stale directory may have forgotten votes and acknowledgements. The check compares boot counters,
so it cannot detect a copy that was taken during the node's latest boot.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

from sprawl import background
from sprawl.cluster.addresses import format_address, parse_address
from sprawl.cluster.control import ClusterState
from sprawl.cluster.control.commands import Member
from sprawl.cluster.links import Links
from sprawl.cluster.links.handlers import Spawn
from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.cluster.membership.join_protocol import (
    JOIN_TIMEOUT_S,
    QUERY_TIMEOUT_S,
    VERSION,
    JoinRequest,
    JoinResponse,
    decode_response,
    encode,
    send_request,
)
from sprawl.cluster.membership.joining.join_errors import removed_error
from sprawl.cluster.membership.local_node import LocalNode
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.common.model import short_id, start_of
from sprawl.errors import SprawlError, StartError, Unavailable
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.cluster")

_RETRY_S: Final = 1.0


class BootCheck:
    """Asks each peer for this node's last registered boot, to detect a stale Raft journal.

    ``has_missed(boot_count)`` returns True if that boot used another copy of the data directory.
    ``on_missed`` then receives the boot counter and the peer's response.
    """

    def __init__(
        self,
        me: Member,
        links: Links,
        *,
        spawn: Spawn,
        has_missed: Callable[[int], bool],
        on_missed: Callable[[int, JoinResponse], None],
    ) -> None:
        self._me: Final = me
        self._links: Final = links
        self._spawn: Final = spawn
        self._has_missed: Final = has_missed
        self._on_missed: Final = on_missed
        self._pending: Final[set[str]] = set()
        self._verified: Final[set[str]] = set()

    def verify(self, node_id: str) -> bool:
        """Return True if the peer has confirmed that our data directory is not a stale copy.

        Otherwise query it in the background and return False.
        """
        if node_id in self._verified:
            return True
        if node_id not in self._pending:
            self._pending.add(node_id)
            self._spawn("cluster.boot_check", self._query(node_id))
        return False

    def forget(self, node_id: str) -> None:
        """Discard a peer's confirmation, which is valid only as long as its link."""
        self._verified.discard(node_id)

    async def _query(self, node_id: str) -> None:
        request = encode(JoinRequest(VERSION, self._me))
        try:
            data = await self._links.call(node_id, Channel.JOIN, request, QUERY_TIMEOUT_S)
            response = decode_response(data)
        except SprawlError as error:
            # The peer's next Raft message triggers a retry.
            _log.debug("node %s: %s", short_id(node_id), error.detail)
            return
        finally:
            self._pending.remove(node_id)
        boot_count = response.boot_count_of(self._me.node_id)
        if boot_count is not None and self._has_missed(boot_count):
            self._on_missed(boot_count, response)
        else:
            self._verified.add(node_id)


class Resync:
    """Restarts a stale node with an empty directory once the cluster can do without its data."""

    def __init__(
        self,
        node: LocalNode,
        links: Links,
        raft: RaftGroup,
        *,
        restart: Callable[[str], None],
        on_fatal: Callable[[SprawlError], None],
    ) -> None:
        self.reason = ""
        """Why the node is waiting, or "" if its directory is not known to be stale."""
        self._node: Final = node
        self._links: Final = links
        self._raft: Final = raft
        self._restart: Final = restart
        self._on_fatal: Final = on_fatal
        self._throttle: Final = LogThrottle()
        self._other_copy_boot_count = 0

    def mark_stale(self, boot_count: int) -> None:
        """Record and log that boot ``boot_count`` used another copy of the data directory."""
        self._other_copy_boot_count = boot_count
        self.reason = self._describe_stale_directory()
        _log.warning("%s", self.reason)

    async def run(self, seeds: Sequence[str]) -> None:
        """Ask ``seeds`` until one lets this node restart and rejoin with an empty data directory.

        Stop the node if a seed reports that the cluster can never do without its data.
        """
        try:
            await background.every(
                "cluster.resync", _RETRY_S, lambda: self._try_seeds(seeds), run_first=True
            )
        except StartError as error:
            self._on_fatal(error)

    async def _try_seeds(self, seeds: Sequence[str]) -> background.Done | None:
        reasons = []
        for seed in dict.fromkeys(seeds):
            if not (reason := await self._try_seed(seed)):
                return background.DONE
            reasons.append(f"{seed}: {reason}")
        self.reason = (
            f"{self._describe_stale_directory()}. Start the node with that directory, "
            f"or it will resync once the cluster can do without it; {'; '.join(reasons)}"
        )
        if self._throttle.should_log("stale", self.reason, asyncio.get_running_loop().time()):
            # The logger truncates long strings but not errors, and the cause comes last.
            _log.warning("waiting: %s", Unavailable(self.reason))
        return None

    async def _try_seed(self, seed: str) -> str:
        """Ask one seed whether this node may set its stale data aside and rejoin.

        Return "" if a restart was requested, or else why the node must wait. Raises StartError if
        it can never rejoin.
        """
        node = self._node
        request = JoinRequest(
            VERSION, node.member, is_member=True, replaces=self._other_copy_boot_count
        )
        try:
            response = await send_request(self._links, parse_address(seed), request, JOIN_TIMEOUT_S)
        except SprawlError as error:
            if error.code != "cannot_join":
                return error.detail
            detail = (
                f"{self._describe_stale_directory()}, and only that one can be used: {error.detail}"
            )
            raise StartError(detail, code="cannot_join") from error
        if not response.cluster_id or response.cluster_id != self._raft.state.cluster_id:
            return "it is not serving this cluster"
        known = response.boot_count_of(node.node_id)
        if known is None:
            raise removed_error(node.directory)
        if known != self._other_copy_boot_count and node.boots.may_have_announced(known):
            self._restart("the peer that reported a stale data directory was itself out of date")
        elif known != self._other_copy_boot_count:
            self._other_copy_boot_count = known
            return "it knows a later start of this node"
        elif response.may_resync:
            voters = set(response.voters) - {node.node_id}
            others = [
                format_address(m.host, m.port) for m in response.members if m.node_id in voters
            ]
            backup = node.boots.schedule_resync(self._other_copy_boot_count, (seed, *others))
            self._restart(f"to resync the log; the old one is moved to {backup}")
        else:
            return "it did not permit a resync"
        return ""

    def _describe_stale_directory(self) -> str:
        return (
            f"{self._node.directory} is an old copy: start {start_of(self._other_copy_boot_count)} "
            "of this node used another directory"
        )


def permanent_blocker(state: ClusterState, node_id: str) -> str:
    """Explain why a member with a stale data directory can never rejoin empty, or return ""."""
    if node_id in state.voters and len(state.voters) == 2:
        (other,) = state.voters - {node_id}
        return (
            f"node {short_id(other)} has no majority without it. If that disk is lost, run on the "
            f"host of that node: sprawlctl cluster remove {node_id} --force, and start this one "
            "with an empty directory"
        )
    if state.voters == {node_id} or any(not others for _, others in _replica_sets(state, node_id)):
        return "no other node holds its messages"
    return ""


def temporary_blocker(state: ClusterState, node_id: str, healthy: Collection[str]) -> str:
    """Explain why a stale member cannot be replaced yet, or return "".

    ``healthy`` lists the nodes that respond and have a working, in-sync log.
    """
    replica_sets = list(_replica_sets(state, node_id))
    # A slot needs both of its remaining replicas for a majority.
    if missing := {name for _, others in replica_sets for name in others}.difference(healthy):
        names = ", ".join(f"node {short_id(name)}" for name in sorted(missing))
        return f"{names} must be reachable and in sync"
    if any(leader in (None, node_id) for leader, _ in replica_sets):
        return "some of its slots have not failed over yet"
    return ""


def _replica_sets(state: ClusterState, node_id: str) -> Iterator[tuple[str | None, set[str]]]:
    """Yield the leader and the other replicas for each group of slots that a node replicates."""
    if state.table is None:
        return
    names = state.table.members
    for (leader, _, indexes, _), _ in state.table.groups():
        replicas = {names[index] for index in indexes}
        if node_id in replicas:
            yield None if leader is None else names[leader], replicas - {node_id}
