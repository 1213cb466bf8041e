"""The request object and shared dependencies that HTTP handlers receive."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

from msgspec import Struct
from starlette.datastructures import Headers, QueryParams
from starlette.responses import Response

from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.dead_letters.redrive_manager import Redrives
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.engine import Engine, Stats
from sprawl.broker.groups.lag import GroupLag
from sprawl.broker.messages.key_search import search_cluster
from sprawl.broker.messages.lookup import FoundMessage, await_message
from sprawl.broker.storage.tiers import Cloud, Disk
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.legacy import Subscriptions
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.client.http import Connection
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offsets import Groups
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.subscriptions.manager import Subscriptions as Delivery
from sprawl.edge.request.node_view import NodeView
from sprawl.edge.request.peers import Peers, Upgrade
from sprawl.edge.transport.interfaces import Body, Guard
from sprawl.edge.transport.loopback import Connect
from sprawl.metrics.cloud import cloud_counters, cloud_gauges
from sprawl.metrics.disk import disk_counters, disk_gauges
from sprawl.predictor.predictor import Predictor
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal


@dataclass(frozen=True, slots=True)
class ListenerStats:
    """Latency histograms by stage (bucket counts, sum in ns) and the open connection count."""

    stages: Mapping[str, tuple[list[int], int]] = field(default_factory=dict)
    connections_count: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """The dependencies of a port's handlers. ``openapi`` returns the OpenAPI document as JSON."""

    engine: Engine
    view: NodeView
    subscriptions: Subscriptions
    delivery: Delivery
    pushing: PushManager
    groups: Groups
    pulls: Pulls
    acks: Acks
    api: ClusterApi
    redrives: Redrives
    openapi: Callable[[], bytes]
    disk: DiskWaits = field(default_factory=DiskWaits)
    listener_stats: Callable[[], ListenerStats] = ListenerStats
    is_health_port: bool = False
    # The URL scheme of the HTTP port.
    scheme: str = "http"
    cors_origins: tuple[str, ...] = ()
    tier: Disk | None = None
    cloud: Cloud | None = None
    peers: Peers | None = None
    partitions: Partitions | None = None
    upgrade: Upgrade | None = None
    predictor: Predictor | None = None
    group_lag: GroupLag | None = None
    authenticator: RuleAuthenticator | None = None
    # Opens a loopback connection with a client's address and rights.
    connect_as: Connect | None = None
    # Opens a loopback connection with all rights.
    connect: Callable[[], Connection] | None = None
    # Creates a topic on the node that leads its slot.
    make_topic: Callable[[str], Awaitable[None]] | None = None

    def stats(self) -> Stats:
        """Collect the metrics of the engine, subscriptions, listeners and storage tiers."""
        stats, ports = self.engine.stats(), self.listener_stats()
        counters = stats["counters"] | self.delivery.metrics.counters | self.pushing.counters()
        gauges = {
            **stats["gauges"],
            **self.delivery.gauges(),
            **self.pushing.gauges(),
            "connections": ports.connections_count,
            "clock_suspect": int(self.view.clock_state().is_suspect),
        }
        stages = {**ports.stages, "publish": self.engine.publish_latency()}
        if self.tier is not None:
            disk = self.tier.stats()
            stages["commit"] = (list(disk.commit_counts), disk.commit_sum_ns)
            counters |= disk_counters(disk)
            gauges |= disk_gauges(disk)
        if self.cloud is not None:
            cloud = self.cloud.stats()
            counters |= cloud_counters(cloud)
            gauges |= cloud_gauges(cloud)
            overdue_s = int(cloud.lag_s) - self.view.disk_to_cloud_age_s
            gauges["cloud_overdue_seconds"] = max(0, overdue_s)
        return {
            "counters": counters,
            "gauges": gauges,
            "histograms": {name: counts for name, (counts, _) in stages.items()},
            "sums_ns": {name: total for name, (_, total) in stages.items()},
        }


class Call(Struct, frozen=True, kw_only=True):
    """A fully read HTTP request.

    ``url_path`` is percent-encoded, and ``path`` contains its decoded parameters. ``peer`` is the
    client's address, or empty if unknown.
    ``response_body`` allows direct writes to a streaming response once it has started. Handlers
    add to ``warnings`` when they ignore part of the request.
    """

    context: Context
    method: str
    url_path: str
    path: dict[str, str]
    query: QueryParams
    raw_query: bytes
    headers: Headers
    body: bytes
    peer: str
    request_id: str
    response_body: Body | None = None
    guard: Guard | None = None
    warnings: list[str] = []

    @property
    def principal(self) -> Principal | None:
        """The caller, or None if authentication is off."""
        return None if self.guard is None else self.guard.principal

    @property
    def engine(self) -> Engine:
        """The storage engine."""
        return self.context.engine

    @property
    def view(self) -> NodeView:
        """The node's identity, settings and state."""
        return self.context.view

    async def find_message(self, message_id: str) -> FoundMessage:
        """Find a message that the caller may read. Raises as ``await_message`` does."""
        search, partitions = None, self.context.partitions
        if partitions is not None and not self.engine.leads_all:
            search = partial(search_cluster, partitions, self.view.cluster)
        return await await_message(
            self.engine, self.context.disk, message_id, self.principal, search
        )

    async def wait_durable(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout if the outcome is unknown."""
        await self.context.disk.synced(self.engine.mark())

    async def wait_propagated(self) -> None:
        """Wait until a metadata change is durable and has reached the other nodes."""
        await self.wait_durable()
        if self.context.peers is not None:
            await self.context.peers.propagate_metadata()


Handler = Callable[[Call], Response | Awaitable[Response]]
"""A function or coroutine that returns the response to a call or raises ``SprawlError``."""
