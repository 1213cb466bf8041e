"""Run real Sprawl nodes in an application's tests. ``plugin`` provides the pytest fixtures."""

from sprawl.testing.processes import Cluster, Node

__all__ = ["Cluster", "Node"]
