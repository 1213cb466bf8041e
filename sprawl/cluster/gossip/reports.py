"""What members say of themselves that changes all the time: the newest report of each.

In: reports, time. Out: which of them are new, and so to be passed on; those that still hold. Invariants: a report changes
nothing of what is believed of a member, so one that can only speak still dies; one report a member, for
``GOSSIP_REPORT_S``. Source: docs/design/gossip.md, "Reports".
"""

import math
from typing import Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip.messages import Report
from sprawl.limits import GOSSIP_REPORT_S

_HOLDS_NS: Final = int(GOSSIP_REPORT_S * SECOND_NS)


def fanout_count(members_count: int) -> int:
    """To how many each member passes a report on, once: then all get it in 19 cases of 20 at least.

    Kermarrec, Massoulié, Ganesh, "Probabilistic Reliable Dissemination in Large-Scale Systems", 2003.
    """
    return math.ceil(math.log(members_count)) + 3


class Reports:
    """Those of the others, with the time at which each ends here."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Report, int]] = {}

    def hear(self, report: Report, now_ns: int) -> bool:
        """Keeps it if it is newer than what holds of its member, and says whether it is."""
        known, end_ns = self._known.get(report.node_id, (report, now_ns))
        if now_ns < end_ns and report.rank <= known.rank:
            return False
        self._known[report.node_id] = report, now_ns + _HOLDS_NS
        return True

    def bodies(self, now_ns: int) -> dict[str, bytes]:
        """What holds, by member."""
        known = self._known.items()
        return {node_id: report.body for node_id, (report, end_ns) in known if now_ns < end_ns}

    def forget_old(self, now_ns: int) -> None:
        """Lets go of what holds no more."""
        self._known = {name: one for name, one in self._known.items() if now_ns < one[1]}
