"""Fixtures shared by the log tests."""

from tests.support.storage.storage_nodes import holders, logs

__all__ = ["holders", "logs"]
