"""The long polls and streams that a connection serves from the log."""

from typing_extensions import disjoint_base

from sprawl._hot.callbacks import ReadCallbacks

@disjoint_base
class LogRead(ReadCallbacks):
    """Writes a native reader's output to a client."""
