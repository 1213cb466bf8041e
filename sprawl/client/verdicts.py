"""Compatibility aliases for ``sprawl.client.ack_batcher``."""

from sprawl.client.ack_batcher import AckBatcher as Verdicts
from sprawl.client.ack_batcher import Effect

__all__ = ["Effect", "Verdicts"]
