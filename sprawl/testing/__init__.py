"""Run real Sprawl nodes in an application's tests. ``plugin`` provides the pytest fixtures."""

from sprawl.testing.processes import Cluster, Node
from sprawl.testing.workers import run_until_empty, run_until_empty_async

__all__ = ["Cluster", "Node", "run_until_empty", "run_until_empty_async"]
