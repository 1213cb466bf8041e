"""The C-level calls that watches, the scan queue and upstream streams make on a connection."""

from typing_extensions import disjoint_base

@disjoint_base
class ConnectionCallbacks:
    """The abstract interface that ``Protocol`` implements."""

    def set_backpressure(self, is_backpressured: bool) -> None: ...
    def dismiss(self) -> None: ...
