"""Who is there: SWIM with Lifeguard over sealed datagrams.

In: seeds, a key ring, datagrams, time. Out: ``Member`` records and each change of them. Invariants: all of it
is a hint, leadership changes elsewhere; the core (``Swim``) has no socket, clock or randomness of its own;
whatever was not sealed by a key of the cluster changes nothing. Layer: in ``cluster``, beside the links.
"""

from sprawl.cluster.gossip.driver import Gossip
from sprawl.cluster.gossip.member import Address, Member, State
from sprawl.cluster.gossip.swim import Effects, Swim
from sprawl.cluster.gossip.timing import LAN, LOCAL, Pace

__all__ = ["LAN", "LOCAL", "Address", "Effects", "Gossip", "Member", "Pace", "State", "Swim"]
