"""Who had better lead the slots of a node that has no contact with the bucket.

In: who uses it meanwhile, round after round, with the node's time in nanoseconds. Out: those nodes. Invariant: nobody is named
while the store is away for all, nor in the moment when it is back for some. No I/O, no clock. Source: docs/design/cloud.md, Several nodes.
"""

from collections.abc import Iterable

from sprawl.clock import SECOND_NS
from sprawl.limits import CLOUD_ALONE_S


class Relief:
    """Of one node."""

    def __init__(self) -> None:
        self.nodes: frozenset[str] = frozenset()
        """Those that have used the bucket for ``CLOUD_ALONE_S``, and this one not."""
        self._since_ns: dict[str, int] = {}

    def learn(self, able: Iterable[str], now_ns: int) -> None:
        """These nodes use the bucket now, and this one does not; none once it does."""
        self._since_ns = {node_id: self._since_ns.get(node_id, now_ns) for node_id in able}
        until_ns = now_ns - CLOUD_ALONE_S * SECOND_NS
        self.nodes = frozenset(name for name, at_ns in self._since_ns.items() if at_ns <= until_ns)
