"""Decides which nodes are fit to lead slots, from their connectivity and disk health."""

from collections.abc import Collection, Iterable

from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.leadership.connectivity import LinkMonitor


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
        leaders = self._replica_sets(
            filter(self.unreachable_from, self._context.assignments.storage_nodes)
        )
        return {
            *self.links.lost,
            *filter(self._is_unreachable_for_all, self.links.unreachable),
            *(name for name, replicas in leaders if self._is_in_minority(name, replicas)),
        }

    def stalled_leaders(self) -> set[str]:
        """Return the leaders with a stalled disk or wrong clock whose replicas could take over."""
        return {
            name
            for name, replicas in self._replica_sets(self._context.stalled)
            if self.has_healthy_majority(replicas)
        }

    def _replica_sets(self, leaders: Iterable[str]) -> set[tuple[str, tuple[str, ...]]]:
        """Pair each of ``leaders`` with the replicas of the slots that it leads."""
        groups_led_by = self._context.assignments.groups_led_by
        return {(name, group.replicas) for name in leaders for group in groups_led_by(name)}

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
