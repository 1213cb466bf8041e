"""The inputs that all components of the replication state machine read."""

from collections.abc import Mapping

from sprawl._native import SlotTable
from sprawl.cluster.placement import PlacedNode
from sprawl.cluster.replication.local_assignments import Assignments


class Context:
    """This node's view of the cluster and its logical clocks. Only ``Replicator`` updates it."""

    def __init__(self, node_id: str, *, is_rejoining: bool) -> None:
        self.me = node_id
        self.is_active = is_rejoining
        """Whether the local log is replicated at all. False on single nodes and proxy nodes."""
        self.is_rejoining = is_rejoining
        """True from a restart until the metadata is current and this node's old epochs ended."""
        self.installing: set[int] = set()
        """Slots that a snapshot is replacing. They are neither led nor followed."""
        self.witnessed: dict[int, tuple[int, int]] = {}
        """The former (last epoch, log end) of each dropped slot that has not caught up again."""
        self.is_repairing = False
        """Whether a quarantined log may still replace this one, which then must stay empty."""
        self.is_metadata_current = False
        """Whether all Raft commands committed before this process started have been applied."""
        self.table: SlotTable | None = None
        self.placed: tuple[PlacedNode, ...] = ()
        self.leader_overrides: Mapping[int, str] = {}
        self.assignments = Assignments(node_id)
        self.raft_leader: str | None = None
        self.voters: frozenset[str] = frozenset()
        self.dead: frozenset[str] = frozenset()
        self.draining: frozenset[str] = frozenset()
        self.stalled: frozenset[str] = frozenset()
        """Nodes that report a stalled disk or a wrong clock. They lead only as a last resort."""
        self.link_reports: Mapping[str, frozenset[str] | None] = {}
        """For each live node, the peers that it cannot reach, or None if it has not reported."""
        self.preferred_leaders: frozenset[str] = frozenset()
        """Nodes that should lead instead of this one, because only they can use the bucket."""
        self.without_bucket: frozenset[str] = frozenset()
        """Nodes that cannot use the bucket while others can."""
        self.connected: dict[str, int] = {}
        """The peer number of each connected node."""
        self.ticks = 0
        self.quiet_ticks = 0
        """Ticks since the last new table, new connection, or append rejected by a full log."""
        self.table_age_ticks = 0
        """Ticks since the slot table was last applied."""
        self.peer_names: list[str] = []
        """The node id for each peer number."""
        self._peer_numbers: dict[str, int] = {}

    @property
    def is_participating(self) -> bool:
        """Whether this node may lead, follow and take part in slot elections."""
        return not self.is_rejoining

    def peer_number(self, node_id: str) -> int:
        """Return the number by which the native log knows a node, assigning one on first use."""
        if node_id not in self._peer_numbers:
            self._peer_numbers[node_id] = len(self.peer_names)
            self.peer_names.append(node_id)
        return self._peer_numbers[node_id]
