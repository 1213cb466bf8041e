"""The node state that request handlers read. Reads never block."""

import logging
from collections.abc import Callable
from typing import Final

from sprawl.broker.node_view import ClockState, NodeState
from sprawl.cluster.broker_ids import assign_broker_id
from sprawl.cluster.first_epoch import read_first_epoch
from sprawl.cluster.rehearsal import is_rehearsal
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.common.model import short_id
from sprawl.metrics.registry import SystemSample
from sprawl.metrics.system import LoadSampler
from sprawl.node.data.directory import Directory
from sprawl.node.network.ports import Ports
from sprawl.node.node_clock import NodeClock
from sprawl.settings import Settings
from sprawl.system.clock import SECOND_NS, Clock

_log: Final = logging.getLogger("sprawl.node")


class LiveView:
    """Implements ``sprawl.broker.node_view.NodeView``. Only ``Node`` sets state and settings."""

    def __init__(
        self,
        settings: Settings,
        directory: Directory,
        ports: Ports,
        clock: Clock,
        version: str,
    ) -> None:
        self.settings = settings
        self.state: NodeState = "starting"
        self.load: LoadSampler | None = None
        self.node_id = directory.identity.node_id
        self.boot_counter = directory.identity.boot_counter
        self.version = version
        self.bind_port = settings.bind_port
        self.http_port = ports.http_port
        self.health_port = ports.health_port or None
        self.kafka_listeners = tuple(ports.kafka)
        self.kafka_address = next((one.advertised for one in ports.kafka if not one.name), "")
        self.auto_create_topics = settings.auto_create_topics
        self.started_ns = clock.now_ns()
        self.disk_path = str(directory.path)
        self.clock = clock
        self._clock = clock
        self._node_clock: NodeClock | None = None
        self.now_ns: Callable[[], int] = clock.now_ns
        """Returns node time, as used for message timestamps, in nanoseconds since the epoch."""
        self._since_ns = clock.monotonic_ns()
        self.address = ports.address
        self._cluster_id = directory.identity.cluster_id
        self.first_epoch = read_first_epoch(directory.path)
        self.is_rehearsal = is_rehearsal(directory.path)
        self.initial_broker_ids = assign_broker_id(directory.identity.broker_ids, self.node_id)
        self._directory = directory
        self.cluster = self.alone(leads=True)
        self._logged_term = 0

    def alone(self, *, leads: bool) -> ClusterView:
        """Return a single-member view: standalone if ``leads``, otherwise not yet joined."""
        member = MemberView(
            node_id=self.node_id,
            host=self.address,
            port=self.bind_port,
            http_port=self.http_port,
            boot_count=self.boot_counter,
            is_voter=leads,
            feature_level=self._directory.feature_level,
        )
        if not leads:
            return ClusterView(
                members=(member,), leader_id=None, assigned_broker_ids=self.initial_broker_ids
            )
        return ClusterView(
            members=(member,),
            leader_id=self.node_id,
            cluster_id=self._cluster_id,
            term=1,
            first_epoch=self.first_epoch,
            assigned_broker_ids=self.initial_broker_ids,
        )

    def set_cluster(self, cluster: ClusterView) -> None:
        """Replace the cluster view."""
        self.cluster = cluster
        self.log_leadership()

    def log_leadership(self) -> None:
        """Log Raft leadership once per term. A standalone node is the leader of term 1."""
        term = self.cluster.term
        if self.cluster.leader_id == self.node_id and term != self._logged_term:
            self._logged_term = term
            _log.info("[Node %s] Became leader for term %d", short_id(self.node_id), term)

    @property
    def storage_type_effective(self) -> str:
        """The coldest enabled tier."""
        if self.settings.has_cloud:
            return "s3"
        return "disk" if self.settings.has_disk else "memory"

    def follow(self, clock: NodeClock) -> None:
        """Use ``clock`` as the source of node time."""
        self._node_clock = clock
        self.now_ns = clock.now_ns

    def clock_state(self) -> ClockState:
        """Return the node's message clock, the wall clock, and whether they differ too much."""
        assert self._node_clock is not None, "the clock must be set before the edge starts"
        return self._node_clock.state()

    async def accept_clock(self) -> None:
        """Make the node's message clock follow the wall clock, however far apart they are."""
        assert self._node_clock is not None, "the clock must be set before the edge starts"
        await self._node_clock.accept()

    def uptime_s(self) -> float:
        """Return the monotonic time since startup."""
        return (self._clock.monotonic_ns() - self._since_ns) / SECOND_NS

    def system(self) -> SystemSample:
        """Return the latest load sample."""
        assert self.load is not None, "the load is sampled before the edge starts"
        return self.load.latest
