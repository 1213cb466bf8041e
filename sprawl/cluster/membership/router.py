"""Keep the engine's routes in step with the slot table and with peer connectivity."""

from collections.abc import Callable, Mapping
from typing import Final

from sprawl._native import Engine, SlotTable
from sprawl.cluster.forward import Forwarding, Latencies
from sprawl.cluster.links import Links
from sprawl.cluster.load import Load
from sprawl.cluster.membership.peers import Peers
from sprawl.cluster.membership.quorum import is_isolated, unroutable_nodes
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.cluster.replication.leadership.connectivity import encode_link_report, relays
from sprawl.limits import SLOTS_COUNT


class Router:
    """Decides which nodes receive forwarded requests, directly or through a relay."""

    def __init__(
        self, engine: Engine, forwarding: Forwarding, links: Links, raft: RaftGroup, peers: Peers
    ) -> None:
        self.table_epoch = 0
        """The epoch of the latest committed slot table, sent with each forwarding stream."""
        self.on_change: Callable[[], None] = lambda: None
        """Called after the engine has received a slot table."""
        self._engine: Final = engine
        self._forwarding: Final = forwarding
        self._links: Final = links
        self._raft: Final = raft
        self._peers: Final = peers
        self._latencies: Final = Latencies(raft.state.node_id)
        self._table: SlotTable | None = None
        # Peers whose link closed and has not come back.
        self._disconnected: Final[set[str]] = set()
        # Peers that miss heartbeats; empty while this node has a quorum.
        self._unresponsive: frozenset[str] = frozenset()
        # Peers that are alive in gossip but have no link to this node.
        self._partitioned: frozenset[str] = frozenset()
        # Peers that receive requests in place of a leader; empty unless Raft is paused here.
        self._substitute_leaders: frozenset[str] = frozenset()
        # Nodes that last reported being unable to lead.
        self._unable_to_lead: frozenset[str] = frozenset()

    def set_table(self, table: SlotTable) -> None:
        """Route by ``table``, treating the slots of unreachable leaders as leaderless.

        Requests for those slots wait until there is a new leader or the link is back.
        """
        self._table = table
        excluded = unroutable_nodes(self._disconnected, self._unresponsive, self._forwarding.relays)
        indexes = {index for index, node_id in enumerate(table.members) if node_id in excluded}
        if indexes:
            leaders = enumerate(map(table.leader, range(SLOTS_COUNT)))
            table = table.without_leaders([slot for slot, leader in leaders if leader in indexes])
        self._engine.set_slots(self._with_stand_ins(table) if self._substitute_leaders else table)
        self.on_change()

    def set_stand_ins(self, node_ids: frozenset[str]) -> None:
        """Set the peers that may receive requests for slots whose leader this node cannot know.

        A node with a full disk cannot write its Raft journal, so it does not learn who has taken
        over its slots. Another replica does, and forwards the request once more.
        """
        before, self._substitute_leaders = self._substitute_leaders, node_ids
        if before != node_ids and self._table is not None:
            self.set_table(self._table)

    def _with_stand_ins(self, table: SlotTable) -> SlotTable:
        """Return ``table`` with another replica in place of each absent or unfit leader."""
        names, entries = table.members, table.entries()
        unfit = self._unable_to_lead | {self._raft.state.node_id}
        for (leader, epoch, replicas, in_sync), slots in table.groups():
            options = [index for index in replicas if names[index] in self._substitute_leaders]
            if options and (leader is None or names[leader] in unfit):
                best = min(options, key=lambda index: (names[index] in unfit, index != leader))
                for slot in slots:
                    entries[slot] = best, epoch, replicas, in_sync
        return SlotTable(names, entries, table.table_epoch)

    def link_up(self, node_id: str) -> None:
        """Restore the routes to a peer and send the requests that were waiting for it."""
        if node_id in self._disconnected:
            self._disconnected.remove(node_id)
            self._refresh_if_leader(node_id)
        self._forwarding.link_up(node_id)

    def link_down(self, node_id: str) -> None:
        """Remove the routes to a peer, then close its streams so that retries go elsewhere."""
        self._disconnected.add(node_id)
        self._refresh_if_leader(node_id)
        self.update_read_routes()
        self._forwarding.link_down(node_id)

    def set_unresponsive(self, node_ids: frozenset[str]) -> None:
        """Replace the set of peers that are excluded from routing for missing heartbeats."""
        before, self._unresponsive = self._unresponsive, node_ids
        if before != node_ids and self._table is not None:
            self.set_table(self._table)

    def set_partitioned(self, node_ids: frozenset[str]) -> None:
        """Gossip that these live peers have no link to this node, and find relays to them."""
        self._partitioned = node_ids
        if (gossip := self._peers.gossip) is not None:
            state = self._raft.state
            gossip.set_meta(encode_link_report(node_ids, state.voters, state.storage_nodes))
        self.update_relays()

    def update_relays(self) -> None:
        """Route requests for partitioned peers through storage nodes that can reach them."""
        state, before = self._raft.state, self._forwarding.relays
        # Proxy nodes know no topics, so they cannot relay.
        linked = self._links.node_ids if self._partitioned else ()
        candidates = state.storage_nodes.intersection(linked) - self._partitioned
        found: Mapping[str, str] = {}
        # Two nodes in a minority each assume that the other still reaches the rest, so relayed
        # requests would only wait there for a link.
        if candidates and not is_isolated(state, self._links.unresponsive):
            found = relays(self._partitioned, self._peers.connectivity_reports(), candidates)
        self._forwarding.relays = found
        # A change of relay matters too, because the old or new relay may be unresponsive.
        for node_id in {node_id for node_id, _ in before.items() ^ found.items()}:
            self._refresh_if_leader(node_id)

    def update_latencies(self, loads: Mapping[str, Load]) -> None:
        """Update the latencies by which replica reads are routed, from load reports."""
        stalled = frozenset(node_id for node_id, load in loads.items() if load.is_stuck)
        before, self._unable_to_lead = self._unable_to_lead, stalled
        if before != stalled and self._substitute_leaders and self._table is not None:
            self.set_table(self._table)
        if (table := self._raft.state.table) is not None:
            self._latencies.update(loads, table)
            self.update_read_routes()

    def update_read_routes(self) -> None:
        """Offer the engine the connected, non-draining nodes that can serve replica reads."""
        members, linked = self._raft.state.members, self._links.node_ids
        nodes = [
            (node_id, latency_ns)
            for node_id, latency_ns in self._latencies.expected.items()
            if node_id in linked and node_id in members and members[node_id].state == "active"
        ]
        self._engine.set_read_latencies(nodes)

    def _refresh_if_leader(self, node_id: str) -> None:
        table = self._table
        if table is not None and node_id in table.members:
            index = table.member(node_id)
            if index in map(table.leader, range(SLOTS_COUNT)):
                self.set_table(table)
