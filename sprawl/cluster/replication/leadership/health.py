"""Decides which nodes are fit to lead slots, from their connectivity and disk health."""

from collections.abc import Collection

from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.leadership.connectivity import LinkMonitor
from sprawl.common.model import slot_numbers


class NodeHealth:
    """Read-only queries that combine this node's link state with the reports of its peers."""

    def __init__(self, context: Context, links: LinkMonitor) -> None:
        self._context = context
        self.links = links

    def unreachable_from(self, node_id: str) -> frozenset[str]:
        """Return the peers to which a node reports having no connection."""
        if node_id == self._context.me:
            return self.links.unreachable
        return self._context.link_reports.get(node_id) or frozenset()

    def reaches_majority(self, node_id: str, replicas: Collection[str]) -> bool:
        """Return whether a replica, by its own report, reaches a majority of ``replicas``."""
        return 2 * len(self.unreachable_from(node_id).intersection(replicas)) < len(replicas)

    def has_healthy_majority(self, replicas: Collection[str]) -> bool:
        """Return whether most replicas are alive, not stalled, and connected to each other."""
        healthy = set(replicas) - self._context.stalled - self._context.dead
        connected_count = sum(not self.unreachable_from(name) & healthy for name in healthy)
        return 2 * connected_count > len(replicas)

    def is_partitioned(self, node_id: str) -> bool:
        """Return whether a node has no connection to some live storage node."""
        unreachable = self.unreachable_from(node_id) - self._context.dead
        return not unreachable.isdisjoint(self._context.assignments.storage_nodes)

    def transfer_candidates(self) -> set[str]:
        """Return the connected storage nodes that could take over leadership from this node.

        Dead and draining nodes are excluded, as are stalled nodes that would be deposed again.
        """
        context = self._context
        groups = context.assignments.groups if context.stalled else ()
        healthy = (group.replicas for group in groups if self.has_healthy_majority(group.replicas))
        deposed = context.stalled & frozenset[str]().union(*healthy)
        eligible = context.assignments.storage_nodes - context.dead - context.draining - deposed
        return context.connected.keys() & eligible

    def isolated_nodes(self) -> set[str]:
        """Return the nodes that should lose leadership because of a network partition.

        Either this node cannot reach them, or they cannot reach most replicas of a slot they lead.
        """
        if not self.links.unreachable and not any(self._context.link_reports.values()):
            return set()
        return {
            *self.links.lost,
            *filter(self._is_unreachable_for_all, self.links.unreachable),
            *filter(self._leads_from_minority, self._context.assignments.replaceable_leaders),
        }

    def stalled_leaders(self) -> set[str]:
        """Return the leaders with a stalled disk or wrong clock whose replicas could take over."""
        groups_led_by = self._context.assignments.groups_led_by
        return {
            name
            for name in self._context.stalled
            if any(self.has_healthy_majority(group.replicas) for group in groups_led_by(name))
        }

    def _leads_from_minority(self, leader: str) -> bool:
        """Return whether ``_is_in_minority`` holds for any slot of a leader."""
        index = self._context.assignments.index
        # This runs on every gossip update, so visit only the slots that have lost two replicas.
        lost_one = lost_two = 0
        for name in self.unreachable_from(leader):
            slots = index.by_replica.get(name, 0) & index.by_leader[leader]
            lost_two |= lost_one & slots
            lost_one |= slots
        replica_sets = {index.entries[slot].replicas for slot in slot_numbers(lost_two)}
        return any(self._is_in_minority(leader, replicas) for replicas in replica_sets)

    def _is_unreachable_for_all(self, node_id: str) -> bool:
        """Return whether no other connected storage node reaches a node either.

        Moving Raft leadership cannot help in that case, so failover need not wait for it.
        """
        others = self._context.assignments.storage_nodes.intersection(self._context.connected)
        return bool(others) and all(node_id in self.unreachable_from(other) for other in others)

    def _is_in_minority(self, leader: str, replicas: Collection[str]) -> bool:
        """Return whether a leader cannot reach a majority that is reachable from this node.

        The second condition rules out that the other replicas are simply down.
        """
        others = {self._context.me, *self._context.connected}.intersection(replicas) - {leader}
        return not self.reaches_majority(leader, replicas) and 2 * len(others) > len(replicas)
