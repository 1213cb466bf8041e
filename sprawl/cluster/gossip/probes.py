"""Pending gossip requests. Each record is discarded at its final deadline."""

from msgspec import Struct

from sprawl.cluster.gossip.member import Address


class Probe(Struct):
    """A ping awaiting its ack.

    ``indirect_ns`` is when to probe indirectly, or 0 once that is done.
    """

    target: str
    indirect_ns: int
    end_ns: int
    helpers_count: int = 0
    nacks_count: int = 0

    @property
    def next_ns(self) -> int:
        """The monotonic time of the indirect probe or, once that is sent, of the timeout."""
        return self.indirect_ns or self.end_ns


class Relay(Struct):
    """A ping sent on behalf of the node at ``address``, for its probe ``number``.

    ``nack_ns`` is when to send that node a nack, or 0 once it has been sent.
    """

    number: int
    address: Address
    nack_ns: int
    end_ns: int

    @property
    def next_ns(self) -> int:
        """The monotonic time at which to send the nack or, once that is sent, to give up."""
        return self.nack_ns or self.end_ns


class Pull(Struct):
    """A paged fetch of a peer's member list, with ``tries_count`` retries left for this page."""

    after: str
    end_ns: int
    tries_count: int
