"""State shared by the connections of one port, and the end of each tick."""

from typing_extensions import disjoint_base

@disjoint_base
class Port:
    """The services and timer queues that the connections of one port share."""

    def __init__(
        self,
        engine: object,
        host: object,
        loop: object,
        *,
        caps: object,
        is_hot: bool,
        time: object,
    ) -> None: ...
