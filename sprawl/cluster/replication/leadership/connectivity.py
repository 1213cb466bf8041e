"""Detects partial network partitions, in which a peer is alive in gossip but not connected.

Gossip routes around a broken path, while replication needs a direct connection. Each node gossips
the peers that it cannot reach, so that leaders and relays can be chosen from well-connected nodes.
"""

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Annotated, Final

import msgspec

from sprawl import limits
from sprawl.cluster.gossip.member import NodeId
from sprawl.limits import GOSSIP_META_BYTES_MAX, MEMBERS_COUNT_MAX


class _LinkReport(msgspec.Struct, frozen=True, array_like=True):
    """A node's gossip metadata. Later versions may append fields."""

    unreachable: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=GOSSIP_META_BYTES_MAX)]


_decoder: Final = msgspec.msgpack.Decoder(_LinkReport)


def encode_link_report(
    unreachable: Collection[str], voters: Collection[str] = (), storage_nodes: Collection[str] = ()
) -> bytes:
    """Encode the ids of ``unreachable`` peers as gossip metadata.

    If they do not all fit, ``voters`` have priority, then ``storage_nodes``.
    """
    names = sorted(
        unreachable, key=lambda name: (name not in voters, name not in storage_nodes, name)
    )
    while len(encoded := msgspec.msgpack.encode(_LinkReport(tuple(names)))) > GOSSIP_META_BYTES_MAX:
        names.pop()
    return encoded


@lru_cache(MEMBERS_COUNT_MAX)
def decode_link_report(encoded: bytes) -> frozenset[str] | None:
    """Return the peers that a node cannot reach, or None if its report is absent or malformed."""
    try:
        return frozenset(_decoder.decode(encoded).unreachable)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return None


def relays(
    unreachable: Collection[str],
    reports: Mapping[str, frozenset[str] | None],
    connected: Collection[str],
) -> dict[str, str]:
    """Map each unreachable node to the best-connected peer that can relay requests to it.

    Relays are chosen from ``connected``. ``reports`` maps each node to the peers that it cannot
    reach. Nodes without a relay are omitted.
    """
    routes = {}
    usable = {name: report for name in connected if (report := reports.get(name)) is not None}
    for name in unreachable:
        options = [(len(report), other) for other, report in usable.items() if name not in report]
        if options:
            routes[name] = min(options)[1]
    return routes


class AbsentNodes:
    """Finds the storage nodes that this process has never seen.

    After a full restart, gossip does not know a node whose host stays down, and so never declares
    it dead.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._unseen_ticks: dict[str, int] = {}

    def tick(self, expected: frozenset[str]) -> None:
        """Advance the timeout of each ``expected`` node that has not been seen."""
        ticks = self._unseen_ticks
        self._unseen_ticks = {name: ticks.get(name, 0) + 1 for name in expected - self._seen}

    def mark_seen(self, node_ids: Collection[str]) -> None:
        """Record nodes that are connected or alive in gossip."""
        self._seen.update(node_ids)

    @property
    def overdue(self) -> set[str]:
        """The nodes that should be treated as dead."""
        waiting = self._unseen_ticks.items()
        return {
            name for name, ticks in waiting if ticks >= limits.REPLICA_ABSENT_TICKS
        } - self._seen


class LinkMonitor:
    """Counts the ticks for which this node has had no connection to each live peer."""

    def __init__(self) -> None:
        self.unusable: frozenset[str] = frozenset()
        """Peers that count as unreachable even while connected, because replication fails."""
        self._offline_ticks: dict[str, int] = {}
        # Connected peers that gossip has reported alive since they connected.
        self._connected: frozenset[str] = frozenset()

    def tick(
        self, alive: Collection[str], connected: Collection[str], not_dead: Collection[str]
    ) -> None:
        """Update the counters from the current gossip and connection state.

        A peer that was already counted, or has just disconnected, is counted as long as it is in
        ``not_dead``. Gossip may suspect it for longer than publishes should have to wait.
        """
        tracked = self._connected.union(self._offline_ticks).intersection(not_dead)
        missing = tracked.union(alive).difference(connected)
        self._connected = self._connected.union(alive).intersection(connected)
        self._offline_ticks = {name: self._offline_ticks.get(name, 0) + 1 for name in missing}

    @property
    def unreachable(self) -> frozenset[str]:
        """Peers that are unusable, or have been disconnected for longer than a reconnect takes."""
        return self._offline_for(limits.REPLICA_PARTITIONED_TICKS) | self.unusable

    @property
    def lost(self) -> frozenset[str]:
        """Peers that have been disconnected for long enough to fail over their slots."""
        # An unusable link is this node's fault, and no reason to depose the peer.
        return self._offline_for(limits.REPLICA_FAILOVER_TICKS) - self.unusable

    def better_connected(
        self,
        reports: Mapping[str, frozenset[str] | None],
        candidates: Collection[str],
        needed: Collection[str | None],
    ) -> str | None:
        """Return the candidate that reaches the most ``needed`` nodes, if more than this node.

        Otherwise return None. ``reports`` maps each node to the peers that it cannot reach.
        """
        counts = [
            (len(report.intersection(needed)), name)
            for name in candidates
            if (report := reports.get(name)) is not None
        ]
        count, name = min(counts, default=(len(self.unreachable), ""))
        return name if count < len(self.unreachable.intersection(needed)) else None

    def fully_connected(
        self, reports: Mapping[str, frozenset[str] | None], candidates: Collection[str]
    ) -> str | None:
        """Return a candidate that reaches all peers if this node cannot reach a live one, or None.

        ``reports`` maps each live node to the peers that it cannot reach. Only an empty report
        proves that non-voters are reachable, as others may be truncated.
        """
        if self.lost.isdisjoint(reports):
            return None
        return min((name for name in candidates if reports.get(name) == frozenset()), default=None)

    def _offline_for(self, ticks_min: int) -> frozenset[str]:
        return frozenset(name for name, ticks in self._offline_ticks.items() if ticks >= ticks_min)
