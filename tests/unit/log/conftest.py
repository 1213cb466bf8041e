"""Fixtures shared by the log tests."""

from tests.unit.log.storage_nodes import holders, logs

__all__ = ["holders", "logs"]
