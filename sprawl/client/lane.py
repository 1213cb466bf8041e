"""Compatibility aliases for ``sprawl.client.partition_sender``."""

from sprawl.client.partition_sender import PartitionSender as Lane
from sprawl.client.partition_sender import placed_of

__all__ = ["Lane", "placed_of"]
