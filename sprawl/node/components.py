"""The interfaces of a node's components.

``Node`` depends only on these protocols, so tests can substitute fakes. ``wiring`` builds the
production components.
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from msgspec import Struct

from sprawl.common.engine_types import Stats
from sprawl.metrics.registry import SystemSample
from sprawl.node.authentication import Authentication
from sprawl.node.data.directory import Directory
from sprawl.node.node_clock import NodeClock
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Settings

if TYPE_CHECKING:
    from sprawl.edge.services import Services
    from sprawl.log.tier import DiskTier


class StatsSource(Protocol):
    """The part of the engine that ``Node`` uses."""

    def stats(self) -> Stats:
        """Return counters, gauges and histograms."""


class EdgeService(Protocol):
    """The server for the HTTP and health ports."""

    def services(self) -> Services:
        """Return the parts that the Kafka listener shares. Call this after ``start``."""

    async def start(
        self, http_sockets: Sequence[socket.socket], health_sockets: Sequence[socket.socket] = ()
    ) -> None:
        """Start serving on the bound sockets."""

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting, wait up to ``timeout_s`` for open requests, then close."""


class ClusterService(Protocol):
    """The lifecycle of this node's cluster membership."""

    @property
    def traffic_bytes(self) -> int:
        """Bytes exchanged with peers since startup."""

    async def start(self) -> None:
        """Join or bootstrap the cluster. Raise StartError if the node cannot join."""

    async def leave(self) -> None:
        """Transfer leadership away where possible, and keep forwarding requests."""

    async def stop(self, *, leaves: bool) -> None:
        """Stop the service, notifying peers first if ``leaves`` is set."""


class CloudService(Protocol):
    """The lifecycle of the cloud tier."""

    async def open(self) -> None:
        """Connect to the store. Raise only for errors that need an operator."""

    async def run(self) -> None:
        """Upload sealed log windows to the object store until cancelled."""

    async def prepare_shutdown(self) -> None:
        """Have the cluster's metadata uploaded while this node still leads its slots."""

    async def stop(self) -> None:
        """Stop in-flight reads and the worker process."""


class PredictorService(Protocol):
    """The lifecycle of the predictor."""

    def observe(self, sample: SystemSample) -> None:
        """Record a one-second load sample."""

    async def run(self) -> None:
        """Train periodically until cancelled."""

    async def monitor_capacity(self) -> None:
        """Update the capacity estimates until cancelled."""

    async def follow_thresholds(self) -> None:
        """Watch the scaling thresholds file until cancelled."""

    async def stop(self) -> None:
        """Save the collected samples and stop the worker process."""


NewCluster = Callable[[Sequence[socket.socket]], ClusterService]


class Components(Struct, frozen=True):
    """A node's components in dependency order. Disabled components are None.

    ``new_cluster`` creates the cluster service from the cluster port's sockets; call it after the
    edge has started and ``load_cluster`` has run. If ``is_alone``, the node can serve without that
    service until a peer connects.

    ``suspend_if_new(is_contacted)`` is awaited before such a node serves. If it returns True, the
    node may have lost its disk, and serves nothing until the cluster service has started.
    """

    engine: StatsSource
    edge: EdgeService
    disk: DiskTier | None = None
    cloud: CloudService | None = None
    predictor: PredictorService | None = None
    clock: NodeClock | None = None
    new_cluster: NewCluster | None = None
    is_alone: bool = True
    authentication: Authentication | None = None
    suspend_if_new: Callable[[Callable[[], Awaitable[bool]]], Awaitable[bool]] | None = None


Build = Callable[[Settings, LiveView, Tasks, Directory], Components]
