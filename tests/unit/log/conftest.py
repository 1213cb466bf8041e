"""Fixtures that several files here share."""

from tests.unit.log.holders import holders, logs

__all__ = ["holders", "logs"]
