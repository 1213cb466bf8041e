"""The C-level calls that the port and its watches make on a connection."""

from typing_extensions import disjoint_base

@disjoint_base
class ConnectionCallbacks:
    """The abstract interface that ``ClientSocket`` implements."""

    def dismiss(self) -> None: ...

@disjoint_base
class ReadCallbacks:
    """The abstract interface that ``LogRead`` implements."""
