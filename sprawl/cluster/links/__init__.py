"""Peer links: one authenticated, encrypted TCP connection per pair of nodes.

A link multiplexes channels of messages and requests. Each channel is ordered within one connection;
nothing is guaranteed across a reconnect. All buffers are bounded. A peer without a cluster secret
is rejected at its first message. See docs/design/protocols.md.

Start with ``links``, which admits connections. ``dialer`` opens them, ``connection`` runs one
link's handshake and calls, and ``handlers`` serves what arrives.
"""

from sprawl.cluster.links.events import LinkEvents
from sprawl.cluster.links.hello import Identity
from sprawl.cluster.links.links import Links
from sprawl.cluster.links.trust import PeerTrust

__all__ = ["Identity", "LinkEvents", "Links", "PeerTrust"]
