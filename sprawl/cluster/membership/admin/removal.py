"""Remove members from the cluster, and assess the data loss of a forced removal.

A forced removal drops a member that does not respond from every replica set, even where the last
replica may be behind. A slot without replicas starts empty on its preferred node, which has the
slot's metadata from the broadcast. The removed members may be a majority of the old voters, so Raft
keeps their ids, and the survivors reject their links until they join as new nodes.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final, NamedTuple

from sprawl.cluster.addresses import format_address
from sprawl.cluster.control import ClusterState, levels
from sprawl.cluster.control.commands import ForceRemove, Leave, Member
from sprawl.cluster.control.state_machine import CommandResult
from sprawl.cluster.links import Links
from sprawl.cluster.membership.admin.quorum_recovery import QuorumRecovery
from sprawl.cluster.membership.interfaces import Log
from sprawl.cluster.membership.join_protocol import query_cluster
from sprawl.cluster.membership.quorum import missing_majority, removal_blocker
from sprawl.cluster.membership.raft_group import RaftGroup, no_cluster_error
from sprawl.cluster.slot_copies import SlotCopies
from sprawl.common.model import short_id
from sprawl.errors import Conflict, NotFound
from sprawl.system.clock import SystemClock

_log: Final = logging.getLogger("sprawl.cluster")

# Well below the election timeout, after which a removed node notices its removal and stops.
_REMOVAL_POLL_S: Final = 0.1
# How long a forced removal waits for those of the other lost members.
_PENDING_S: Final = 600


class DataLoss(NamedTuple):
    """The slots that a forced removal puts at risk.

    ``truncated`` slots continue from a replica that may lack their latest entries. ``emptied``
    slots have no replica left.
    """

    truncated: frozenset[int] = frozenset()
    emptied: frozenset[int] = frozenset()

    @property
    def slots(self) -> frozenset[int]:
        return self.truncated | self.emptied

    def describe(self) -> str:
        """Return the consequences as text, or "" if nothing can be lost."""
        parts = []
        if self.truncated:
            parts.append(
                f"{len(self.truncated)} slots continue from a surviving replica, and lose any "
                "messages, acks and configuration changes that it had not received"
            )
        if self.emptied:
            parts.append(
                f"{len(self.emptied)} slots have no surviving replica, and lose all their "
                "messages and consumer progress"
            )
        return "; ".join(parts)


def assess_loss(state: ClusterState, lost: Collection[str]) -> DataLoss:
    """Return the slots in which only the ``lost`` members may have an acknowledged entry."""
    if state.table is None:
        return DataLoss()
    names = state.table.members
    truncated: set[int] = set()
    emptied: set[int] = set()
    for (_, _, replicas, in_sync), slots in state.table.groups():
        survivors = [at for at, index in enumerate(replicas) if names[index] not in lost]
        if not survivors:
            emptied.update(slots)
        elif len(survivors) == 1 and len(replicas) > 1:
            # Every commit needs both of two replicas, but only two of three.
            is_complete = len(replicas) == 2 and in_sync >> survivors[0] & 1
            truncated.update(() if is_complete else slots)
    return DataLoss(frozenset(truncated), frozenset(emptied))


class Removal(NamedTuple):
    """The result of a removal. One that is pending has changed nothing; ``detail`` says why."""

    is_pending: bool = False
    detail: str = ""
    loss: DataLoss = DataLoss()


class Remover:
    """Runs an operator's request to remove a member.

    ``is_removed()`` asks the other members whether this node was removed.
    """

    def __init__(
        self,
        me: Member,
        links: Links,
        raft: RaftGroup,
        log: Log | None,
        *,
        copies: SlotCopies,
        is_removed: Callable[[], Awaitable[bool]],
    ) -> None:
        self._recovery: Final = QuorumRecovery(me.node_id, links, raft)
        self._me: Final = me
        self._links: Final = links
        self._raft: Final = raft
        self._log: Final = log
        self._copies: Final = copies
        self._is_removed: Final = is_removed
        # The boot counter and request time of each member whose forced removal is pending.
        self._pending_forced_removals: Final[dict[str, tuple[int, float]]] = {}

    async def remove(self, node_id: str, *, is_forced: bool = False) -> Removal:
        """Remove a member permanently. Raises NotFound, Conflict, Unavailable or Timeout.

        ``is_forced`` removes an unreachable member even if that loses data or needs a new quorum.
        """
        sole_count = 0
        if node_id in self._raft.state.members:
            sole_count = await self._copies.prepare_removal(node_id)
        if not is_forced:
            await self._remove_safely(node_id, sole_count)
            return Removal()
        state = self._raft.state
        if not state.members:
            raise no_cluster_error()
        if node_id in state.force_removed:
            return Removal()
        await self._require_unreachable(node_id)
        if state.leader_id is None and len(state.voters) <= 2 and not self._can_elect():
            return await self._continue_alone(node_id)
        if not self._can_elect():
            return await self._recover_quorum(node_id)
        if (await self._raft.propose(Leave(node_id))).code == "last_replica":
            return await self._remove_with_loss(node_id)
        if sole_count:
            detail = f"{sole_count} slots lose the messages that only {node_id} had"
            return Removal(detail=detail)
        return _completed_removal([node_id], assess_loss(state, [node_id]))

    def _can_elect(self) -> bool:
        return not missing_majority(self._raft.state, self._links.node_ids)

    async def _remove_safely(self, node_id: str, sole_count: int) -> None:
        state, linked = self._raft.state, self._links.node_ids
        # Without a majority, the proposal would be retried until the client times out.
        reason = missing_majority(state, linked) if self._me.node_id in state.voters else ""
        if reason := reason or removal_blocker(state, node_id, linked):
            raise Conflict(reason, code="no_majority")
        advice = f"If {node_id} is permanently lost, remove it by force"
        if sole_count:
            raise Conflict(
                f"no other reachable storage node has all messages of {sole_count} slots: "
                f"retry once all nodes are up and show lacking_slots 0 in /v1/tiers. {advice}",
                code="last_replica",
            )
        result = await self._propose_leave(node_id)
        if result.code == "unknown_member":
            raise NotFound(result.detail, code="member_not_found")
        if not result.is_ok:
            loss = assess_loss(state, [node_id]).describe()
            is_down = node_id not in (self._me.node_id, *linked)
            remedy = f". {advice}; then {loss}" if is_down and loss else ""
            raise Conflict(result.detail + remedy, code="last_replica")

    async def _propose_leave(self, node_id: str) -> CommandResult:
        """Commit a removal. A node that removes itself may be disconnected before the result."""
        if node_id != self._me.node_id:
            return await self._raft.propose(Leave(node_id))
        proposal = asyncio.create_task(self._raft.propose(Leave(node_id)), name="cluster.leave")
        try:
            while not proposal.done():
                await asyncio.wait([proposal], timeout=_REMOVAL_POLL_S)
                if not proposal.done() and await self._is_removed():
                    return CommandResult("ok")
            return proposal.result()
        finally:
            proposal.cancel()

    async def _require_unreachable(self, node_id: str) -> None:
        state = self._raft.state
        member = state.members.get(node_id)
        # A Raft leader that removed itself remains a voter until it has transferred leadership.
        if member is None and node_id not in state.voters:
            raise NotFound(f"{node_id} is not a member", code="member_not_found")
        if node_id == self._me.node_id:
            reason = f"{node_id} is this node: send the request to another node"
        elif node_id in self._links.node_ids or (member and await self._is_serving(member)):
            where = f" at {format_address(member.host, member.port)}" if member else ""
            reason = f"{node_id} is reachable{where}: stop it, or remove it without force"
        else:
            return
        raise Conflict(reason, code="cannot_force")

    async def _is_serving(self, member: Member) -> bool:
        """Return True if a member is up and has a cluster; one that lost its disk has none."""
        response = await query_cluster(self._links, (member.host, member.port), self._me)
        return response is not None and bool(response.cluster_id)

    async def _continue_alone(self, lost_id: str) -> Removal:
        """Remove the other of two voters, provided that this node has all acknowledged data."""
        cause = ""
        if self._log is not None and self._log.is_lost:
            cause = "this node's log was corrupt"
        elif self._copies.incomplete():
            cause = "this node awaits a snapshot"
        elif self._log is not None and self._log.has_lost_log:
            cause = "this node lost its memory"
        if cause:
            reason = f"{cause}, and only {lost_id} has all data: start that node"
        else:
            reason = await self._raft.control.force_sole_voter(lost_id)
        if reason:
            raise Conflict(reason, code="cannot_force")
        result = await self._raft.propose(Leave(lost_id))
        if result.code == "last_replica":
            raise Conflict(result.detail, code="last_replica")
        return _completed_removal([lost_id], DataLoss())

    async def _remove_with_loss(self, node_id: str) -> Removal:
        """Remove a member by force, together with all that have not started since an upgrade."""
        outdated = set(self._raft.state.members_below(levels.OFFSET_SKIPS))
        lost = sorted({node_id, *outdated.intersection(self._record_forced_removal(node_id))})
        if missing := sorted(outdated.difference(lost, self._links.node_ids, [self._me.node_id])):
            return _pending_removal(node_id, levels.describe_loss_blockers(missing))
        for name in lost:
            await self._require_unreachable(name)
        return await self._force_remove(lost)

    async def _recover_quorum(self, node_id: str) -> Removal:
        """Remove the lost members together, once the operator has forced the removal of each."""
        lost = self._record_forced_removal(node_id)
        if missing := ", ".join(self._recovery.missing(lost)):
            cause = f"the cluster has no Raft majority and {missing} cannot be reached either"
            return _pending_removal(node_id, cause)
        for name in lost:
            await self._require_unreachable(name)
        await self._recovery.run(lost)
        return await self._force_remove(lost)

    def _record_forced_removal(self, node_id: str) -> list[str]:
        """Note the operator's request, and return all members whose forced removal is pending."""
        state, now_s = self._raft.state, asyncio.get_running_loop().time()
        if node_id in state.members:
            self._pending_forced_removals[node_id] = state.members[node_id].boot_count, now_s
        return sorted(
            name
            for name, (boot_count, since_s) in self._pending_forced_removals.items()
            if name in state.members and state.members[name].boot_count == boot_count
            if now_s - since_s < _PENDING_S and name not in self._links.node_ids
        )

    async def _force_remove(self, lost: Collection[str]) -> Removal:
        # Raft would remove the members without recording the loss, and offsets would be reused.
        # Survivors that were upgraded without a majority announce their level once there is one.
        state = await self._raft.control.wait(
            lambda state: set(state.members_below(levels.OFFSET_SKIPS)).issubset(lost)
        )
        result = await self._raft.propose(ForceRemove(tuple(lost), SystemClock().now_ns()))
        if not result.is_ok:
            raise Conflict(result.detail, code="cannot_force")
        for name in lost:
            self._pending_forced_removals.pop(name, None)
        return _completed_removal(lost, assess_loss(state, lost))


def _pending_removal(node_id: str, cause: str) -> Removal:
    return Removal(
        is_pending=True,
        detail=f"nothing is removed yet, because {cause}. Start each of them or, if it is "
        f"permanently lost, remove it by force through this node within {_PENDING_S // 60} "
        f"minutes; then repeat this request if {node_id} is still listed",
    )


def _completed_removal(lost: Collection[str], loss: DataLoss) -> Removal:
    detail = loss.describe()
    names = ", ".join(map(short_id, lost))
    _log.warning(
        "Continuing without node %s after a forced removal%s", names, detail and f": {detail}"
    )
    return Removal(detail=detail, loss=loss)
