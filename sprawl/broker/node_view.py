"""The interface through which handlers read the node's state. ``sprawl.node`` implements it."""

from typing import Literal, Protocol

from msgspec import Struct

from sprawl.cluster.view import ClusterView
from sprawl.metrics.registry import SystemSample
from sprawl.settings.kafka_listeners import KafkaListener
from sprawl.settings.table import Settings

NodeState = Literal["starting", "ready", "draining"]


class ClockState(Struct, frozen=True, kw_only=True):
    """The node's own clock and the system wall clock, in ns since the epoch.

    ``is_suspect`` is set if they differ too much. Delivery times and schedules follow
    ``node_ns - lead_ns``.
    """

    node_ns: int
    wall_ns: int
    is_suspect: bool
    lead_ns: int = 0


class NodeView(Protocol):
    """A node's identity, settings and state. Only ``accept_clock`` waits or has side effects."""

    @property
    def node_id(self) -> str:
        """The node's unique id."""

    @property
    def version(self) -> str:
        """The version of this program."""

    @property
    def address(self) -> str:
        """The address advertised to peers."""

    @property
    def bind_port(self) -> int:
        """The cluster port."""

    @property
    def http_port(self) -> int:
        """The port of the API."""

    @property
    def health_port(self) -> int | None:
        """The port of health and metrics, None without one."""

    @property
    def kafka_address(self) -> str:
        """The ``host:port`` advertised to the clients of ``-kafkaPort``, or an empty string."""

    @property
    def kafka_listeners(self) -> tuple[KafkaListener, ...]:
        """All Kafka listeners, with their advertised addresses."""

    @property
    def settings(self) -> Settings:
        """The settings that the node was started with."""

    @property
    def auto_create_topics(self) -> bool:
        """Whether a publish creates a missing topic."""

    @property
    def started_ns(self) -> int:
        """When the node started, nanoseconds since the epoch."""

    @property
    def state(self) -> NodeState:
        """The node's lifecycle state."""

    @property
    def cluster(self) -> ClusterView:
        """The node's current view of the cluster."""

    @property
    def is_rehearsal(self) -> bool:
        """Whether the data directory was restored with ``--rehearse``."""

    @property
    def storage_type_effective(self) -> str:
        """The storage type actually in use."""

    @property
    def disk_path(self) -> str:
        """The configured directory of the disk tier, even if the tier is disabled."""

    def now_ns(self) -> int:
        """Return node time (the clock for message timestamps) in ns since the Unix epoch."""

    def clock_state(self) -> ClockState:
        """Return the node's message clock, the wall clock, and whether they differ too much."""

    async def accept_clock(self) -> None:
        """Make the node's message clock follow the wall clock, and persist the change."""

    def uptime_s(self) -> float:
        """Return the seconds since startup, measured by the monotonic clock."""

    def system(self) -> SystemSample:
        """Return the latest sample of host and process metrics."""
