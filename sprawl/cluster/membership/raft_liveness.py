"""Decide from link heartbeats which peers Raft treats as live."""

from collections.abc import Collection
from typing import Final

from sprawl.clock import SECOND_NS

_TOLERANCE_NS: Final = 30 * SECOND_NS


class RaftLiveness:
    """An adaptive failure detector, which tolerates late heartbeats after a false suspicion.

    A peer normally stops being live when a ping is overdue. If it then responds on the same link,
    it or this node was only slow, and an election would add to the load. For a while, a peer is
    then live until its link closes. A crashed process closes its links at once in either case.
    """

    def __init__(self) -> None:
        self._suspected: frozenset[str] = frozenset()
        self._tolerant_until_ns = 0

    def update(
        self, linked: Collection[str], overdue: frozenset[str], now_ns: int
    ) -> frozenset[str]:
        """Return the live peers. Call it on every change of ``linked`` or ``overdue``."""
        responsive = frozenset(linked) - overdue
        if self._suspected & responsive:
            self._tolerant_until_ns = now_ns + _TOLERANCE_NS
        self._suspected = overdue.intersection(linked)
        return frozenset(linked) if now_ns < self._tolerant_until_ns else responsive
