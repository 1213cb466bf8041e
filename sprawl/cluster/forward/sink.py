"""Callback interfaces of a forwarding stream.

A sink gets no calls after ``cut`` or, on a stream that its own side opened, after ``ended``.
"""

from typing import NamedTuple, Protocol


class Client(NamedTuple):
    """The client whose connection a stream carries."""

    address: str
    port: int
    hops: int
    """How many times its requests have been forwarded on arrival."""
    identity: str = ""
    """Its encoded principal, or empty if the forwarding node does not authenticate clients."""


class Sink(Protocol):
    """Receives a stream's data and state changes."""

    def fed(self, data: bytes) -> None:
        """Receive the next bytes of the stream."""

    def ended(self, unseen: int) -> None:
        """Handle the peer's end of stream. It did not process our last ``unseen`` bytes."""

    def cut(self, unseen: int) -> None:
        """Handle the loss of the stream. The last ``unseen`` bytes definitely did not arrive."""

    def write_paused(self) -> None:
        """Stop writing: the bytes waiting for flow-control credit exceed the high-water mark."""

    def write_resumed(self) -> None:
        """Resume writing: the bytes waiting for credit have fallen to the low-water mark."""
