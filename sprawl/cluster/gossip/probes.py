"""What was asked of whom and has no answer yet: probes, probes for others, whole states.

In: nothing. Out: records with their deadlines. Invariant: none of them outlives its last deadline.
"""

from msgspec import Struct

from sprawl.cluster.gossip.member import Address


class Probe(Struct):
    """A member that must answer; ``help_ns`` is 0 once others were asked to help."""

    target: str
    help_ns: int
    end_ns: int
    helpers_count: int = 0
    nacks_count: int = 0

    @property
    def next_ns(self) -> int:
        """When something is to be done about it."""
        return self.help_ns or self.end_ns


class Relay(Struct):
    """A ping sent for the node at ``address``, which calls it ``number``; ``nack_ns`` is 0 once it was told."""

    number: int
    address: Address
    nack_ns: int
    end_ns: int

    @property
    def next_ns(self) -> int:
        """When something is to be done about it."""
        return self.nack_ns or self.end_ns


class Pull(Struct):
    """A whole state that is asked for page by page; ``tries_count`` further times when no answer comes."""

    after: str
    end_ns: int
    tries_count: int
