"""The node as its answers show it: the real ``NodeView``.

In: settings, directory, ports, clock, and the sampler of the load. Out: plain values, at once.
Invariant: the settings may be replaced as a whole by a reload; everything else is fixed at the
start, but for the state.
"""

import logging
from typing import Final

from sprawl.clock import SECOND_NS, Clock
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.edge.node_view import ClockState, NodeState
from sprawl.limits import SAMPLE_INTERVAL_S
from sprawl.metrics.registry import SystemSample
from sprawl.metrics.system import SystemLoad
from sprawl.model import short_id
from sprawl.node.directory import Directory
from sprawl.node.node_clock import NodeClock
from sprawl.node.ports import Ports
from sprawl.settings import Settings

_log: Final = logging.getLogger("sprawl.node")


class LiveView:
    """Implements ``sprawl.edge.node_view.NodeView``; the node alone sets state and settings."""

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
        self.load: SystemLoad | None = None
        self.node_id = directory.identity.node_id
        self.boot_counter = directory.identity.boot_counter
        self.version = version
        self.bind_port = settings.bind_port
        self.http_port = ports.http_port
        self.health_port = ports.health_port or None
        self.started_ns = clock.now_ns()
        self.disk_path = str(directory.path)
        self.clock = clock
        self._clock = clock
        self._node_clock: NodeClock | None = None
        self._since_ns = clock.monotonic_ns()
        self.address = ports.address
        self._cluster_id = directory.identity.cluster_id
        self.cluster = self.alone(leads=True)
        self._told_term = 0

    def alone(self, *, leads: bool) -> ClusterView:
        """The cluster of this node alone, or, when it does not lead, that of a node without one."""
        member = MemberView(
            node_id=self.node_id,
            host=self.address,
            port=self.bind_port,
            http_port=self.http_port,
            boot_count=self.boot_counter,
            is_voter=leads,
        )
        if not leads:
            return ClusterView(members=(member,), leader_id=None)
        return ClusterView(
            members=(member,), leader_id=self.node_id, cluster_id=self._cluster_id, term=1
        )

    def show_cluster(self, sight: ClusterView) -> None:
        """Takes a newer one."""
        self.cluster = sight
        self.tell_leader()

    def tell_leader(self) -> None:
        """Writes that this node leads the agreement, once a term: alone it leads the first one, too."""
        term = self.cluster.term
        if self.cluster.leader_id == self.node_id and term != self._told_term:
            self._told_term = term
            _log.info("[Node %s] Became leader for term %d", short_id(self.node_id), term)

    @property
    def storage_type(self) -> str:
        """The type that was asked for."""
        return self.settings.storage_type_asked

    @property
    def storage_type_effective(self) -> str:
        """What is on."""
        if self.settings.has_cloud:
            return "s3"
        return "disk" if self.settings.has_disk else "memory"

    @property
    def memory_bytes_max(self) -> int:
        """Bytes of the memory tier."""
        return self.settings.memory_max_size

    @property
    def memory_to_disk_age_s(self) -> int:
        """Seconds."""
        return int(self.settings.memory_to_disk_age)

    @property
    def disk_bytes_max(self) -> int:
        """Bytes."""
        return self.settings.disk_max_size

    @property
    def disk_to_cloud_age_s(self) -> int:
        """Seconds."""
        return int(self.settings.disk_to_cloud_age)

    @property
    def sample_interval_s(self) -> float:
        """Seconds between two samples of the load."""
        return SAMPLE_INTERVAL_S

    @property
    def log_payloads(self) -> bool:
        """Whether payloads of deliveries are written to the log."""
        return self.settings.log_payloads

    def follow(self, clock: NodeClock) -> None:
        """Takes the time of the node from its own clock from here on."""
        self._node_clock = clock

    def now_ns(self) -> int:
        """Node time in nanoseconds since the Unix epoch: that of messages, too."""
        return (self._node_clock or self._clock).now_ns()

    def clock_state(self) -> ClockState:
        """Node time and the wall clock."""
        assert self._node_clock is not None, "the clock is there before the edge"
        return self._node_clock.state()

    async def accept_clock(self) -> None:
        """Takes the wall clock over."""
        assert self._node_clock is not None, "the clock is there before the edge"
        await self._node_clock.accept()

    def uptime_s(self) -> float:
        """Seconds since the start, by the monotone clock."""
        return (self._clock.monotonic_ns() - self._since_ns) / SECOND_NS

    def system(self) -> SystemSample:
        """The newest sample; the node takes one before it answers anything."""
        assert self.load is not None, "the load is sampled before the edge starts"
        return self.load.latest
