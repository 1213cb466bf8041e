"""The components that ``Node`` starts and stops. ``wiring`` builds them."""

import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct

from sprawl.node.authentication import Authentication
from sprawl.node.data.directory import Directory
from sprawl.node.node_clock import NodeClock
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Settings

if TYPE_CHECKING:
    from sprawl._native import Engine
    from sprawl.cloud.tier import CloudTier
    from sprawl.cluster.membership import Cluster
    from sprawl.edge.server import EdgeServer
    from sprawl.log.tier import DiskTier
    from sprawl.predictor.predictor import Predictor


type NewCluster = Callable[[Sequence[socket.socket]], Cluster]


class Components(Struct, frozen=True):
    """A node's components in dependency order. Disabled components are None.

    ``new_cluster`` creates the cluster service from the cluster port's sockets; call it after the
    edge has started and ``load_cluster`` has run. If ``is_alone``, the node can serve without that
    service until a peer connects.

    ``suspend_if_new(is_contacted)`` is awaited before such a node serves. If it returns True, the
    node may have lost its disk, and serves nothing until the cluster service has started.
    """

    engine: Engine
    edge: EdgeServer
    disk: DiskTier | None = None
    cloud: CloudTier | None = None
    predictor: Predictor | None = None
    clock: NodeClock | None = None
    new_cluster: NewCluster | None = None
    is_alone: bool = True
    authentication: Authentication | None = None
    suspend_if_new: Callable[[Callable[[], Awaitable[bool]]], Awaitable[bool]] | None = None


Build = Callable[[Settings, LiveView, Tasks, Directory], Components]
