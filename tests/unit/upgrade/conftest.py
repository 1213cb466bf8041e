"""Fixtures of the upgrade tests."""

from tests.support.storage.storage_nodes import holders, logs

__all__ = ["holders", "logs"]
