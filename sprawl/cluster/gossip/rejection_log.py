"""Log lines about peers that are refused, and that refuse: what is wrong, and what to set.

In: what went wrong with which address, time. Out: one line a minute for each address and cause. Invariant: however many
addresses there are, the lines are bounded.
"""

import logging
from typing import Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip.member import Address
from sprawl.cluster.gossip.seal import Reason
from sprawl.limits import GOSSIP_COMPLAINTS_MAX

_log: Final = logging.getLogger("sprawl.cluster.gossip")
_PAUSE_NS: Final = 60 * SECOND_NS

_SET_SECRET: Final = "set the same SPRAWL_CLUSTER_SECRET on all nodes"  # noqa: S105 - a hint
REFUSED: Final = {
    Reason.NO_SECRET: "node at %s refused: it is on another host, and this node has no cluster "
    f"secret; {_SET_SECRET}, or start them all with -insecure",
    Reason.OTHER_SECRET: "node at %s refused: it has another cluster secret, or one of both has "
    f"none; {_SET_SECRET}",
    Reason.OTHER_CLUSTER: "node at %s refused: it belongs to another cluster; take it out of "
    "the seeds, or start whichever has no messages with an empty data directory",
    Reason.SAME_ID: "node at %s refused: it has this node's id; give each its own with -nodeId",
}
"""What this node says of one that it refuses."""

REFUSES: Final = {
    Reason.NO_SECRET: "node at %s refuses this node: they are on two hosts, and it has no "
    f"cluster secret; {_SET_SECRET}, or start them all with -insecure",
    Reason.OTHER_SECRET: "node at %s refuses this node: it has another cluster secret, or one "
    f"of both has none; {_SET_SECRET}",
    Reason.OTHER_CLUSTER: "node at %s refuses this node: it belongs to another cluster; take "
    "it out of the seeds, or start whichever has no messages with an empty data directory",
    Reason.SAME_ID: "node at %s refuses this node: it has the same id; give each its own with "
    "-nodeId",
}
"""What this node says of one by which it is refused."""


class Complaints:
    """Says each thing about each address once a minute."""

    def __init__(self) -> None:
        self._said_ns: dict[tuple[str, str], int] = {}

    def say(self, line: str, address: Address | str, now_ns: int) -> None:
        """``line`` has one place, for the address."""
        text = address if isinstance(address, str) else written(address)
        key = (line, text)
        if key not in self._said_ns and len(self._said_ns) >= GOSSIP_COMPLAINTS_MAX:
            old = [k for k, said_ns in self._said_ns.items() if now_ns - said_ns >= _PAUSE_NS]
            for gone in old:
                del self._said_ns[gone]
            if not old:
                key = (line, "")
        if now_ns - self._said_ns.get(key, now_ns - _PAUSE_NS) >= _PAUSE_NS:
            self._said_ns[key] = now_ns
            _log.warning(line, text)


def written(address: Address) -> str:
    """``host:port``, with brackets where the host has colons."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
