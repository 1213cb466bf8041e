"""Peer links: one authenticated, encrypted TCP connection per pair of nodes.

A link multiplexes channels of messages and requests. Each channel is ordered within one connection;
nothing is guaranteed across a reconnect. All buffers are bounded. A peer without a cluster secret
is rejected at its first message. See docs/design/protocols.md.

``links`` dials all peers, and ``connection`` runs one link's handshake and requests.
"""

from sprawl.cluster.links.hello import Identity
from sprawl.cluster.links.links import LinkEvents, Links
from sprawl.cluster.links.trust import PeerTrust

__all__ = ["Identity", "LinkEvents", "Links", "PeerTrust"]
