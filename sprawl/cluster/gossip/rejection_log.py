"""Rate-limited warnings about rejected gossip, each with its cause and remedy."""

import logging
from typing import Final

from sprawl.cluster.addresses import format_address
from sprawl.cluster.gossip.member import Address
from sprawl.cluster.gossip.seal import Reason
from sprawl.limits import GOSSIP_LOGGED_REJECTIONS_MAX
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.cluster.gossip")
_PAUSE_NS: Final = 60 * SECOND_NS

_SET_SECRET: Final = "set the same SPRAWL_CLUSTER_SECRET on all nodes"  # noqa: S105 - a hint
REJECTED: Final = {
    Reason.NO_SECRET: "node at %s rejected: it is on another host, and this node has no cluster "
    f"secret; {_SET_SECRET}, or start them all with -insecure",
    Reason.OTHER_SECRET: "node at %s rejected: it has another cluster secret, or one node has "
    f"none; {_SET_SECRET}",
    Reason.OTHER_CLUSTER: "node at %s rejected: it belongs to another cluster; take it out of "
    "the seeds, or start whichever has no messages with an empty data directory",
    Reason.SAME_ID: "node at %s rejected: it has this node's id; give each its own with -nodeId",
}
"""Log lines for a peer that this node rejects."""

REJECTED_BY: Final = {
    Reason.NO_SECRET: "node at %s rejects this node: they are on different hosts, and it has no "
    f"cluster secret; {_SET_SECRET}, or start them all with -insecure",
    Reason.OTHER_SECRET: "node at %s rejects this node: it has another cluster secret, or one "
    f"node has none; {_SET_SECRET}",
    Reason.OTHER_CLUSTER: "node at %s rejects this node: it belongs to another cluster; take "
    "it out of the seeds, or start whichever has no messages with an empty data directory",
    Reason.SAME_ID: "node at %s rejects this node: it has the same id; give each its own with "
    "-nodeId",
}
"""Log lines for a peer that rejects this node."""


class RejectionLog:
    """Logs each warning once a minute per address. Addresses beyond a limit share one quota."""

    def __init__(self) -> None:
        self._logged_ns: dict[tuple[str, str], int] = {}

    def warn(self, line: str, address: Address | str, now_ns: int) -> None:
        """Log ``line``, whose single ``%s`` is the address, unless it was logged recently."""
        text = address if isinstance(address, str) else format_address(*address)
        key = (line, text)
        if key not in self._logged_ns and len(self._logged_ns) >= GOSSIP_LOGGED_REJECTIONS_MAX:
            old = [k for k, logged_ns in self._logged_ns.items() if now_ns - logged_ns >= _PAUSE_NS]
            for gone in old:
                del self._logged_ns[gone]
            if not old:
                key = (line, "")
        if now_ns - self._logged_ns.get(key, now_ns - _PAUSE_NS) >= _PAUSE_NS:
            self._logged_ns[key] = now_ns
            _log.warning(line, text)
