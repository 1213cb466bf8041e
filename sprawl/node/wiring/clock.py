"""Connect the node clock to the clocks of the other members."""

from typing import Final

from sprawl.broker.node_view import NodeView
from sprawl.node.clock_steps import PeerClock
from sprawl.node.wiring.lazy_cluster import LazyCluster


class ClusterClocks:
    """Implements ``node_clock.Peers`` with load reports."""

    def __init__(self, view: NodeView, cluster: LazyCluster) -> None:
        self._view: Final = view
        self._cluster: Final = cluster

    def has_fault(self) -> bool:
        """Return whether the last report of any member has a clock fault."""
        return self._cluster.has_clock_fault()

    async def measure(self) -> list[PeerClock | None]:
        """Poll the clocks of the other members. None stands for one that does not respond."""
        view = self._view
        names = [name for name in view.cluster.node_ids if name != view.node_id]
        if not names:
            # A node that is starting may not know its peers yet.
            return [] if view.state == "ready" else [None]
        loads = map((await self._cluster.loads()).get, names)
        return [PeerClock(load.clock_ahead_s, load.clock) if load else None for load in loads]
