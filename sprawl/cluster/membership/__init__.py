"""Cluster membership: finding a cluster, joining it, serving in it and leaving it.

Start with ``cluster``, which starts and stops the ``components``. ``events`` passes events between
them. ``joining`` makes the node a member of the ``raft_group``, and ``admin`` drains and removes
members. While the node serves, ``peers`` tracks liveness, ``router`` updates the engine's routes, and
``quorum_gate`` rejects publishes without a quorum.

A node bootstraps at most one cluster, and serves no slot until it knows the slot's leader.
See docs/design/cluster.md.
"""

from sprawl.cluster.membership.cluster import Cluster
from sprawl.cluster.membership.interfaces import LocalData, NodeRuntime
from sprawl.cluster.membership.local_node import LocalNode

__all__ = ["Cluster", "LocalData", "LocalNode", "NodeRuntime"]
