"""Cluster membership: finding a cluster, joining it, serving in it and leaving it.

``Cluster`` builds the components and passes events between them:

- Joining: ``discovery`` runs the ``bootstrap`` state machine; ``join_handler`` is the other side.
- Starting: ``registration`` commits each boot to the ``raft_group``; ``resync`` recovers from a
  stale data directory; ``split_brain`` and ``duplicate_id`` stop a node that must not run.
- Serving: ``peers`` tracks liveness, ``router`` updates the engine's routes, and ``quorum_gate``
  rejects publishes without a quorum.
- Leaving: ``drain`` transfers leadership, and ``admin`` removes members.

A node bootstraps at most one cluster, and serves no slot until it knows the slot's leader.
See docs/design/cluster.md.
"""

from sprawl.cluster.membership.cluster import Cluster
from sprawl.cluster.membership.interfaces import LocalData, NodeRuntime
from sprawl.cluster.membership.local_node import LocalNode

__all__ = ["Cluster", "LocalData", "LocalNode", "NodeRuntime"]
