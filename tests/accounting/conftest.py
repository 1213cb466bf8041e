"""Fixtures of the accounting test."""

from tests.cluster.conftest import nodes

__all__ = ["nodes"]
