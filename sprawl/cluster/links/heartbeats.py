"""Decide which links to ping and which have timed out. No clock or I/O.

In a healthy, idle cluster, each member pings only the Raft leader, which pings only the voters.
Any other link is pinged while it carries data, or once there is evidence of a failure. A small
cluster also sends keepalive pings on idle links. A link can time out only while it is pinged, so
its two ends need not agree on when to ping.

If only the path between two idle nodes fails, a small cluster closes their link within 3.6 s. In a
larger one, the timeout starts at their next message, because a fixed bound would need traffic on
every link.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from sprawl.limits import (
    LINK_LATE_HEARTBEATS_MAX,
    LINK_SILENT_HEARTBEATS_MAX,
    LINK_SUSPECT_HEARTBEATS_MAX,
    LINK_UNACKED_HEARTBEATS_MAX,
)

# Flags in the result of ``Link.take_activity``. They must match native/formats/src/link/mod.rs.
RECEIVED: Final = 1
PONG: Final = 2
IN_USE: Final = 4

# The silent intervals after which gossip suspects a peer.
_SUSPICION_HEARTBEATS: Final = 2
# The idle intervals after which a link gets a keepalive ping.
_KEEPALIVE_HEARTBEATS: Final = 3
# A node with more peers sends no keepalive pings, because their cost grows with the cluster.
_KEEPALIVE_PEERS_MAX: Final = 4


class Actions(NamedTuple):
    """The peers to ping, to report to gossip as suspects, and to disconnect."""

    ping: list[str]
    suspect: list[str]
    close: list[str]


@dataclass(slots=True)
class _Peer:
    # Heartbeats since the oldest unanswered ping, including the one that sent it. Other traffic
    # does not reset this, because it can continue for seconds after the peer stopped receiving.
    unacked: int = 0
    # Consecutive intervals in which input was expected and none arrived.
    silent: int = 0
    # Consecutive intervals in which no input was expected and none arrived.
    idle: int = 0
    # Heartbeats that the peer would probably have missed, had its idle link been pinged.
    presumed_missed: int = 0
    has_short_timeout: bool = False

    def record_ping(self, flags: int, presumed_missed: int) -> None:
        if not self.unacked:
            self.unacked = 1
            if not flags & RECEIVED:
                self.silent = max(self.silent, presumed_missed)
        if not flags & PONG:
            self.presumed_missed = max(self.presumed_missed, presumed_missed + 1 - self.unacked)


class Heartbeats:
    """The failure detector of one node's links. It pings all until ``set_raft_roles`` is called."""

    def __init__(self, node_id: str) -> None:
        self.overdue: frozenset[str] = frozenset()
        """Peers without a link, or with a ping that was not answered within one interval."""
        self.unresponsive: frozenset[str] = frozenset()
        """Peers that missed the last few heartbeats, whether or not their link is still open."""
        self._me: Final = node_id
        self._peers: Final[dict[str, _Peer]] = {}
        self._leader_id: str | None = None
        self._voters: frozenset[str] = frozenset()
        self._suspected: frozenset[str] = frozenset()
        # The peers to ping at the next heartbeat, each with its ``presumed_missed``.
        self._probes: dict[str, int] = {}
        self._late_count = 0

    def set_raft_roles(self, leader_id: str | None, voters: frozenset[str]) -> None:
        """Set the Raft leader and the voters, on which this node's quorum depends."""
        self._leader_id, self._voters = leader_id, voters

    def set_suspected(self, node_ids: frozenset[str]) -> None:
        """Set the peers that gossip reports a problem with. Each is pinged at least once."""
        self._probes |= dict.fromkeys(node_ids - self._suspected, _SUSPICION_HEARTBEATS)
        self._suspected = node_ids

    def probe(self, node_id: str) -> None:
        """Ping a peer from the next heartbeat until it responds."""
        self._probes.setdefault(node_id, 1)

    def shorten_timeout(self, node_id: str) -> None:
        """Probe a connected peer that has probably been replaced by a new process."""
        self._peers[node_id].has_short_timeout = True
        self.probe(node_id)

    def link_up(self, node_id: str) -> None:
        """Reset a peer's timeouts for its new link."""
        self.forget(node_id)
        self._peers[node_id] = _Peer()

    def link_down(self, node_id: str) -> None:
        """Record that a peer has no link. It keeps missing heartbeats until ``forget``."""
        self._peers.setdefault(node_id, _Peer())
        self.overdue |= {node_id}

    def forget(self, node_id: str) -> None:
        """Stop tracking a peer."""
        self._peers.pop(node_id, None)
        self.overdue -= {node_id}
        self.unresponsive -= {node_id}

    def tick(self, activity: Mapping[str, int], *, is_late: bool = False) -> Actions:
        """End an interval, given the activity flags of every open link.

        ``is_late`` means that this node was stalled, and may not have read its peers' responses.
        The interval then counts against no peer, unless several in a row were late.
        """
        self._late_count = (self._late_count + 1) % (LINK_LATE_HEARTBEATS_MAX + 1) if is_late else 0
        elapsed = 0 if self._late_count else 1
        waiting = self._record_activity(activity, elapsed)
        self.overdue = frozenset(
            name for name, peer in waiting.items() if peer.unacked > 1 or name not in activity
        )
        self.unresponsive = frozenset(
            name
            for name, peer in waiting.items()
            if peer.unacked + peer.presumed_missed > LINK_UNACKED_HEARTBEATS_MAX
        )
        actions = Actions([], [], [])
        for name, peer in waiting.items():
            if not elapsed or name not in activity:
                continue
            if self._has_timed_out(name, peer):
                actions.close.append(name)
            elif peer.silent == _SUSPICION_HEARTBEATS + peer.presumed_missed:
                actions.suspect.append(name)
        for name, presumed_missed in self._take_targets(waiting, activity).items():
            if name in activity and name not in actions.close:
                actions.ping.append(name)
                self._peers[name].record_ping(activity[name], presumed_missed)
        return actions

    def _record_activity(self, activity: Mapping[str, int], elapsed: int) -> dict[str, _Peer]:
        """Advance the counters. Return the peers that are in use or owe this node a message."""
        waiting = {}
        expects_pings = self._leader_id == self._me
        for name, peer in self._peers.items():
            flags = activity.get(name)
            if flags is None:
                peer.unacked += elapsed
                waiting[name] = peer
            elif flags or peer.unacked or expects_pings:
                if peer.idle and not peer.unacked and not flags & RECEIVED:
                    # A message took the place of the keepalive ping.
                    self._probes[name] = max(peer.idle, self._probes.get(name, 0))
                peer.idle = 0
                if flags & PONG:
                    peer.unacked, peer.presumed_missed, peer.has_short_timeout = 0, 0, False
                if flags & RECEIVED:
                    peer.silent = 0
                elif peer.unacked or expects_pings:
                    peer.silent += elapsed
                if peer.unacked:
                    peer.unacked += elapsed
                if peer.unacked or peer.silent or flags & IN_USE:
                    waiting[name] = peer
            elif len(self._peers) <= _KEEPALIVE_PEERS_MAX:
                peer.idle += elapsed
                if peer.idle >= _KEEPALIVE_HEARTBEATS:
                    self._probes[name] = _KEEPALIVE_HEARTBEATS - 1
        return waiting

    def _take_targets(self, waiting: Iterable[str], linked: Collection[str]) -> dict[str, int]:
        """Return the peers to ping, each with the heartbeats it is presumed to have missed.

        The presumed heartbeats let an isolated node notice as early as if it pinged every peer.
        """
        leader_id, voters = self._leader_id, self._voters
        targets = dict.fromkeys((*waiting, *self._suspected), 0)
        if not voters:
            targets |= dict.fromkeys(linked, 0)
        elif self._may_be_isolated():
            targets |= dict.fromkeys(linked, 1 if leader_id == self._me else 2)
        elif leader_id is None or leader_id == self._me:
            targets |= dict.fromkeys(voters, 0)
        elif leader_id in self.overdue:
            targets |= dict.fromkeys(voters, 1)
        else:
            targets[leader_id] = 0
        probes, self._probes = self._probes, {}
        return targets | {name: max(count, targets.get(name, 0)) for name, count in probes.items()}

    def _may_be_isolated(self) -> bool:
        return 2 * len(self._voters & self.overdue) >= len(self._voters)

    def _has_timed_out(self, node_id: str, peer: _Peer) -> bool:
        if peer.silent >= LINK_SILENT_HEARTBEATS_MAX:
            return True
        if min(peer.silent, peer.unacked - 1) < LINK_SUSPECT_HEARTBEATS_MAX:
            return False
        # The loss of the Raft leader confirms that a voter has failed or this node is partitioned.
        is_leaderless = self._leader_id is None and bool(self._voters)
        is_confirmed = is_leaderless and (node_id in self._voters or self._may_be_isolated())
        return is_confirmed or peer.has_short_timeout
