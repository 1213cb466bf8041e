"""Store each member's latest status report for ``GOSSIP_REPORT_S``.

They carry rates to and from members that lack ``sprawl.cluster.load_gossip``.
Reports do not affect liveness, so a node that can send but not receive is still declared dead.
"""

import math
from typing import Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip.messages import Report
from sprawl.limits import GOSSIP_REPORT_S

_TTL_NS: Final = int(GOSSIP_REPORT_S * SECOND_NS)


def fanout_count(members_count: int) -> int:
    """Return how many peers each node forwards a report to, to reach all with 95% probability.

    Kermarrec, Massoulié, Ganesh, "Probabilistic Reliable Dissemination in Large-Scale Systems",
    2003.
    """
    return math.ceil(math.log(members_count)) + 3


class Reports:
    """The latest report of each peer, with its local expiry time."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Report, int]] = {}

    def merge(self, report: Report, now_ns: int) -> bool:
        """Store a report unless an equal or newer one is current. Return True if it was stored."""
        known, end_ns = self._known.get(report.node_id, (report, now_ns))
        if now_ns < end_ns and report.rank <= known.rank:
            return False
        self._known[report.node_id] = report, now_ns + _TTL_NS
        return True

    def bodies(self, now_ns: int) -> dict[str, bytes]:
        """Return the bodies of the unexpired reports by node id."""
        known = self._known.items()
        return {node_id: report.body for node_id, (report, end_ns) in known if now_ns < end_ns}

    def forget_old(self, now_ns: int) -> None:
        """Delete expired reports."""
        self._known = {name: one for name, one in self._known.items() if now_ns < one[1]}
