"""Failure detection: SWIM with the Lifeguard extensions, over encrypted UDP.

``Swim`` is the state machine and ``Gossip`` its I/O driver. Gossip only provides hints and never
changes leadership itself. A datagram that no cluster key authenticates changes no state.
"""

from sprawl.cluster.gossip.driver import Gossip
from sprawl.cluster.gossip.member import Address, Member, State
from sprawl.cluster.gossip.swim import Swim
from sprawl.cluster.gossip.timing import LAN, LOCAL, GossipTiming

__all__ = [
    "LAN",
    "LOCAL",
    "Address",
    "Gossip",
    "GossipTiming",
    "Member",
    "State",
    "Swim",
]
