"""Fixtures shared by the cluster tests."""

from tests.support.nodes.cluster import nodes

__all__ = ["nodes"]  # fixtures
