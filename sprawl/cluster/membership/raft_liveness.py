"""Decide from link heartbeats which nodes Raft treats as live.

This keeps one election, caused by a stall, from causing more. In exchange, a silent failure of a
slow Raft leader takes about 3 s to detect. The leader does not tolerate slow followers, so that a
minority rejects publishes as early as usual.
"""

from collections.abc import Collection
from typing import Final

from sprawl.system.clock import SECOND_NS

_TOLERANCE_NS: Final = 30 * SECOND_NS
# This many slow nodes indicate a common cause, which would also affect the next leader.
_OVERLOAD_NODES_MIN: Final = 2


class RaftLiveness:
    """An adaptive failure detector, which tolerates late heartbeats after a false suspicion.

    A node normally stops being live when a ping is overdue. If it then responds on the same link,
    it was only slow, and for a while it stays live until its link closes. If several nodes were
    slow, that applies to all. A crashed process closes its links at once in either case.
    """

    def __init__(self) -> None:
        self._suspected: frozenset[str] = frozenset()
        self._slow_until_ns: dict[str, int] = {}

    def update(
        self, linked: Collection[str], overdue: frozenset[str], now_ns: int
    ) -> frozenset[str]:
        """Return the live nodes. Call it on every change of ``linked`` or ``overdue``."""
        responsive = frozenset(linked) - overdue
        slow = {name: end_ns for name, end_ns in self._slow_until_ns.items() if now_ns < end_ns}
        slow |= dict.fromkeys(self._suspected & responsive, now_ns + _TOLERANCE_NS)
        self._slow_until_ns, self._suspected = slow, overdue.intersection(linked)
        if len(slow) >= _OVERLOAD_NODES_MIN:
            return frozenset(linked)
        return responsive | self._suspected.intersection(slow)
