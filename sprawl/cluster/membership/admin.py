"""Cluster-wide operations of the admin API, and the peer requests that they use."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import msgspec

from sprawl.cluster.addresses import format_address
from sprawl.cluster.balance import Balancing, Plan
from sprawl.cluster.control.commands import Decommission, Leave, Member
from sprawl.cluster.control.state_machine import Outcome
from sprawl.cluster.links import Channel, Links
from sprawl.cluster.load import LOAD_REQUEST, Load, encode_load
from sprawl.cluster.membership.drain import DRAIN_TIMEOUT_S, Drainer
from sprawl.cluster.membership.interfaces import Log
from sprawl.cluster.membership.join_protocol import query_cluster
from sprawl.cluster.membership.peer_monitor import PeerMonitor
from sprawl.cluster.membership.quorum import missing_majority, removal_blocker
from sprawl.cluster.membership.raft_group import RaftGroup, no_cluster_error
from sprawl.cluster.slot_copies import SlotCopies, is_copies_request
from sprawl.errors import (
    Conflict,
    ConnectionFailed,
    LinkBroken,
    NotAvailable,
    NotFound,
    SprawlError,
    Timeout,
    Unavailable,
)
from sprawl.model import short_id

_log: Final = logging.getLogger("sprawl.cluster")

# Request bodies on the ``TABLE`` channel.
_TOPICS: Final = b""
_DRAIN: Final = b"drain"
_EVICT: Final = b"let go"

_TOPICS_TIMEOUT_S: Final = 2.0
_EVICT_TIMEOUT_S: Final = 30.0
# Well below the election timeout, after which a removed node notices its removal and stops.
_REMOVAL_POLL_S: Final = 0.1


class _TopicList(msgspec.Struct, array_like=True):
    count: int
    names: list[str]


class Admin:
    """Runs operator requests.

    ``list_topics()`` returns the local topic count and some names. ``is_removed()`` asks the other
    members whether this node was removed.
    """

    def __init__(
        self,
        me: Member,
        links: Links,
        raft: RaftGroup,
        log: Log | None,
        *,
        monitor: PeerMonitor,
        copies: SlotCopies,
        drainer: Drainer,
        balancing: Balancing | None,
        list_topics: Callable[[], tuple[int, list[str]]],
        is_removed: Callable[[], Awaitable[bool]],
    ) -> None:
        self._me: Final = me
        self._links: Final = links
        self._raft: Final = raft
        self._log: Final = log
        self._monitor: Final = monitor
        self._copies: Final = copies
        self._drainer: Final = drainer
        self._balancing: Final = balancing
        self._list_topics: Final = list_topics
        self._is_removed: Final = is_removed

    def handle(self, _: str, request: bytes) -> bytes | Awaitable[bytes]:
        """Serve a peer's request for history, load, topics, a drain or a memory-tier eviction.

        An unknown request lists the topics.
        """
        if is_copies_request(request):
            return self._copies.handle(request)
        if request == _DRAIN:
            return self._handle_drain()
        if request == _EVICT:
            return self._handle_evict()
        if request == LOAD_REQUEST:
            return encode_load(self._monitor.local_load())
        if request == _TOPICS:
            return msgspec.msgpack.encode(self._list_topics())
        raise LinkBroken(f"unknown status request {request[:16]!r}")

    async def loads(self) -> Mapping[str, Load]:
        """Return the current load of every member that responds, including this node."""
        return await self._monitor.poll(self._links)

    async def topics(self) -> tuple[int, Sequence[str]]:
        """Return the cluster's topic count and some topic names, as the coordinator has them.

        If the coordinator is unreachable, a storage node uses its own copy, which may lag.
        """
        state = self._raft.state
        coordinator = state.table.leader_id(0) if state.table else None
        is_storage_node = self._me.node_id in state.storage_nodes
        if coordinator == self._me.node_id:
            return self._list_topics()
        if coordinator not in self._links.node_ids and is_storage_node:
            return self._list_topics()
        if coordinator is None:
            raise Unavailable("slot 0 has no leader", code="no_leader", retry_after_s=1)
        try:
            data = await self._links.call(coordinator, Channel.TABLE, _TOPICS, _TOPICS_TIMEOUT_S)
        except (ConnectionFailed, Timeout, Unavailable) as error:
            if is_storage_node:
                return self._list_topics()
            detail = "the leader of slot 0 is not responding"
            raise Unavailable(detail, code="no_leader", retry_after_s=1) from error
        try:
            topics = msgspec.msgpack.decode(data, type=_TopicList)
        except ValueError as error:
            raise LinkBroken("invalid topic list from the coordinator") from error
        return topics.count, topics.names

    async def evict_peers(self) -> None:
        """Empty the memory tier of every connected storage node. Raises Unavailable on failure."""
        others = self._raft.state.storage_nodes.intersection(self._links.node_ids)
        results = await asyncio.gather(*map(self._evict_peer, others), return_exceptions=True)
        for error in filter(None, results):
            if not isinstance(error, SprawlError):
                raise error
            detail = f"another node did not move its copy: {error.detail}"
            raise Unavailable(detail, retry_after_s=1) from error

    async def remove(self, node_id: str, *, is_forced: bool = False) -> None:
        """Remove a member permanently. Raises NotFound, Conflict, Unavailable or Timeout.

        ``is_forced`` removes the other of two voters without a quorum. In a larger cluster it
        removes an unreachable node even if that has the only copy of some messages.
        """
        sole_count = 0
        if node_id in self._raft.state.members:
            sole_count = await self._copies.prepare_removal(node_id)
        state, linked = self._raft.state, self._links.node_ids
        if is_forced and not (sole_count and state.leader_id is not None):
            await self._force_single_voter(node_id)
        else:
            # Without a majority, the proposal would be retried until the client times out.
            reason = missing_majority(state, linked) if self._me.node_id in state.voters else ""
            if reason := reason or removal_blocker(state, node_id, linked):
                raise Conflict(reason, code="no_majority")
            if sole_count and (not is_forced or node_id in (self._me.node_id, *linked)):
                raise Conflict(
                    f"no other reachable storage node has all messages of {sole_count} slots: "
                    "retry once all nodes are up and show lacking_slots 0 in /v1/tiers. "
                    f"If {node_id} is permanently lost, remove it by force",
                    code="last_replica",
                )
        outcome = await self._propose_removal(node_id)
        if outcome.code == "unknown_member":
            if is_forced:
                # The node was already removed, but died before it transferred Raft leadership.
                return
            raise NotFound(outcome.detail, code="member_not_found")
        if not outcome.is_ok:
            raise Conflict(outcome.detail, code="last_replica")

    async def drain(self, node_id: str) -> None:
        """Transfer all leadership away from a member, which stays draining until it restarts.

        Raises NotFound, Unavailable, Timeout, or Conflict if it is the only replica of a slot.
        """
        state = self._raft.state
        if node_id not in state.members:
            raise NotFound(f"{node_id} is not a member", code="member_not_found")
        if state.table is not None:
            index = state.table.member(node_id)
            for (leader, _, replicas, _), _ in state.table.groups():
                if leader == index and len(replicas) == 1:
                    detail = f"{node_id} leads slots that have no other replica"
                    raise Conflict(detail, code="last_replica")
        if node_id == self._me.node_id:
            await self._drainer.drain()
        elif await self._links.call(node_id, Channel.TABLE, _DRAIN, 2 * DRAIN_TIMEOUT_S):
            raise NotAvailable(f"the version of {node_id} cannot drain: stop it instead")

    async def decommission(self, node_id: str, *, is_cancelled: bool) -> None:
        """Start moving all replicas off a member, or cancel that. Raises like ``remove``."""
        outcome = await self._raft.propose(Decommission(node_id, is_cancelled))
        if outcome.code == "unknown_member":
            raise NotFound(outcome.detail, code="member_not_found")
        if outcome.code == "unsupported":
            raise Conflict(f"{outcome.detail}: upgrade it first", code="older_version")
        if not outcome.is_ok:
            detail = f"{outcome.detail}: add a node first, or remove {node_id} to keep fewer copies"
            raise Conflict(detail, code="last_replica")

    def rebalance(self, *, is_dry: bool) -> Plan:
        """Plan leadership moves on the coordinator, and start them unless ``is_dry``."""
        if self._balancing is None:
            raise Unavailable("this node holds no slots", code="no_leader", retry_after_s=1)
        return self._balancing.rebalance(is_dry=is_dry)

    async def _propose_removal(self, node_id: str) -> Outcome:
        """Commit a removal. A node that removes itself may be disconnected before the outcome."""
        if node_id != self._me.node_id:
            return await self._raft.propose(Leave(node_id))
        proposal = asyncio.create_task(self._raft.propose(Leave(node_id)), name="cluster.leave")
        try:
            while not proposal.done():
                await asyncio.wait([proposal], timeout=_REMOVAL_POLL_S)
                if not proposal.done() and await self._is_removed():
                    return Outcome("ok")
            return proposal.result()
        finally:
            proposal.cancel()

    async def _force_single_voter(self, lost_id: str) -> None:
        """Become the only Raft voter, provided the other is down and the local log is complete."""
        state = self._raft.state
        if not state.members:
            raise no_cluster_error()
        member = state.members.get(lost_id)
        if member is None and lost_id not in state.voters:
            raise NotFound(f"{lost_id} is not a member", code="member_not_found")
        control = self._raft.control
        if lost_id == self._me.node_id:
            reason = f"{lost_id} is this node: send the request to the other node"
        elif lost_id in self._links.node_ids or (member and await self._is_serving(member)):
            where = f" at {format_address(member.host, member.port)}" if member else ""
            reason = f"{lost_id} is reachable{where}: remove it without force"
        elif self._log is not None and self._log.is_lost:
            reason = (
                f"this node's log was corrupt, and only {lost_id} has all data: start that node"
            )
        elif self._copies.incomplete():
            reason = (
                f"this node awaits a snapshot, and only {lost_id} has all data: start that node"
            )
        elif self._log is not None and self._log.has_lost_log:
            reason = f"this node lost its memory, and only {lost_id} has all data: start that node"
        else:
            reason = await control.force_sole_voter(lost_id)
        if reason:
            raise Conflict(reason, code="cannot_force")
        _log.warning("Continuing without node %s after a forced removal", short_id(lost_id))

    async def _is_serving(self, member: Member) -> bool:
        """Return True if a member is up and has a cluster; one that lost its disk has none."""
        response = await query_cluster(self._links, (member.host, member.port), self._me)
        return response is not None and bool(response.cluster_id)

    async def _evict_peer(self, node_id: str) -> None:
        await self._links.call(node_id, Channel.TABLE, _EVICT, _EVICT_TIMEOUT_S)

    async def _handle_drain(self) -> bytes:
        await self._drainer.drain()
        return b""

    async def _handle_evict(self) -> bytes:
        if self._log is not None:
            await self._log.evict_memory()
        return b""
