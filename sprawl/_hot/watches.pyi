"""Notifies readers of new messages and new topics."""

from typing_extensions import disjoint_base

@disjoint_base
class Watch:
    """A reader and the callback or connection to notify when it has new data."""

@disjoint_base
class Watches:
    """The watched readers of one port, indexed by partition handle and by topic pattern."""

    def __init__(self, engine: object, loop: object) -> None: ...
