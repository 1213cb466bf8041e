"""Fixtures of the accounting test."""

from tests.support.nodes.cluster import nodes

__all__ = ["nodes"]
