"""Make the engine reject publishes while this node has no quorum or its cluster is forming.

Gossip and Raft are too slow to tell a node that it is isolated, so the gate uses link pings. Reads
make no such check, and can be stale until it closes.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from sprawl._native import Engine
from sprawl.cluster.control import ClusterState
from sprawl.cluster.links import Links
from sprawl.cluster.membership.formation import Formation
from sprawl.cluster.membership.interfaces import Log, NodeClock
from sprawl.cluster.membership.quorum import is_isolated, missing_quorum, missing_voters
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.cluster.membership.router import Router
from sprawl.common.model import short_id

# Publishes are still accepted for this long after the Raft leader is lost.
_ELECTION_GRACE_S: Final = 0.7
_CLOCK_UNKNOWN: Final = "this node is starting, and has not compared its clock with its peers' yet"
_DISK_FULL: Final = (
    "the disk of node {node} is full, so it cannot write its Raft journal or lead slots; "
    "free space on it, or use another node"
)


class QuorumGate:
    """Makes the engine reject publishes without a quorum, after a grace period for elections."""

    def __init__(
        self,
        engine: Engine,
        links: Links,
        raft: RaftGroup,
        router: Router,
        log: Log | None,
        *,
        formation: Formation,
        clock: NodeClock,
        is_registered: Callable[[], bool],
    ) -> None:
        self.reason: str | None = None
        """Why publishes are rejected, or None while they are accepted."""
        self._engine: Final = engine
        self._links: Final = links
        self._raft: Final = raft
        self._router: Final = router
        self._log: Final = log
        self._formation: Final = formation
        self._clock: Final = clock
        self._is_registered: Final = is_registered
        self._leader_id: str | None = None
        self._is_transferring = False
        self._grace_timer: asyncio.TimerHandle | None = None

    def expect_transfer(self) -> None:
        """Treat this node's next loss of Raft leadership as a transfer, not as a lost quorum."""
        self._is_transferring = True

    def update(self, state: ClusterState) -> None:
        """Re-evaluate the quorum now, or after the grace period if an election has just begun."""
        before, self._leader_id = self._leader_id, state.leader_id
        self._links.set_raft_roles(state.leader_id, state.voters)
        if state.leader_id not in (None, state.node_id):
            self._is_transferring = False
        # With a full disk there is no election to wait for, and the slots may have failed over.
        may_elect = state.leader_id is None and state.is_writable and not self._is_isolated()
        if may_elect and before and (before != state.node_id or self._is_transferring):
            loop = asyncio.get_running_loop()
            self._grace_timer = loop.call_later(_ELECTION_GRACE_S, self._apply)
        elif not may_elect or self._grace_timer is None:
            self.cancel_timer()
            self._apply()

    def cancel_timer(self) -> None:
        """Cancel the evaluation that is scheduled for the end of the grace period."""
        if self._grace_timer is not None:
            self._grace_timer.cancel()

    def _is_isolated(self) -> bool:
        return is_isolated(self._raft.state, self._links.unresponsive)

    def _apply(self) -> None:
        self._grace_timer = None
        state, linked, silent = self._raft.state, self._links.node_ids, self._links.unresponsive
        effective = replace(state, leader_id=None) if self._is_isolated() else state
        responsive = frozenset(linked) - silent
        reason = missing_quorum(effective, responsive)
        if reason and not state.is_writable:
            reason = _DISK_FULL.format(node=short_id(state.node_id))
        if not (reason or self._clock.is_synchronized):
            reason = _CLOCK_UNKNOWN
        forming = self._formation.update(state)
        self._engine.no_quorum = self.reason = reason or forming
        self._router.set_unresponsive(silent if self.reason else frozenset())
        self._engine.is_replaceable = is_replaceable = len(state.voters) > 2
        is_outdated = is_replaceable and not state.is_writable
        self._router.set_stand_ins(responsive if is_outdated else frozenset())
        # In a two-node cluster both nodes have every committed message, so the survivor may serve
        # reads. A boot that never registered with its peer does not know what is committed.
        is_intact = self._log is not None and not self._log.is_lost
        is_survivor = len(state.voters) == 2 and missing_voters(state, linked) != ""
        may_read = self._is_registered() and is_intact and is_survivor
        self._engine.shows_committed = may_read and state.node_id in state.storage_nodes
