"""Fixtures shared by the log tests."""

from tests.unit.log.holders import holders, logs

__all__ = ["holders", "logs"]
