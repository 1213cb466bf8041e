"""The streams that a node shares with one other node; see ``sprawl.cluster.forward``."""

from collections.abc import Callable

from typing_extensions import disjoint_base

from sprawl.cluster.forward.sink import Sink

@disjoint_base
class Stream:
    """One connection between two nodes, seen from one of them."""

    sink: Sink
    is_relayed: bool
    """Whether its other node asks another one in turn."""
    high: int
    low: int
    @property
    def backlog_bytes(self) -> int:
        """Bytes that wait for credit; the sink is paused above ``high`` and goes on at ``low``."""

    @property
    def is_open(self) -> bool:
        """Whether the other side may still send or take something."""

    @property
    def is_dismissed(self) -> bool:
        """Whether the other node has dropped its client, which is not to be served by another one."""

    def write(self, data: bytes) -> None:
        """Sends bytes, or keeps them until there is credit."""

    def end(self) -> None:
        """Says that nothing more is written, once everything was sent."""

    def reset(self, *, dismisses: bool = False) -> None:
        """Ends the stream now; the sink is not told. ``dismisses``: because of its client."""

    def pause(self) -> None:
        """Gives the other side no more credit."""

    def resume(self) -> None:
        """Gives back the credit of what came."""

@disjoint_base
class Streams:
    """All streams with one node, while one link to it lasts."""

    def __init__(
        self,
        accept: Callable[[str, int, int, int, Stream], None],
        *,
        wake: Callable[[], None],
        hurry: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """``accept(address, port, hops, table_epoch, stream)`` gives a new stream its sink.

        ``wake`` is called when there is something to take, ``hurry`` when that is worth a frame of its
        own, ``failed`` with what a sink raised.
        """

    @property
    def count(self) -> int:
        """Open streams, of both directions."""

    def open(self, address: str, port: int, hops: int, table_epoch: int, sink: Sink) -> Stream:
        """Begins a stream for a client."""

    def receive(self, body: bytes) -> None:
        """Deals with a frame of the other node; raises LinkBroken for what is none."""

    def take(self) -> bytes | None:
        """The next frame; it counts as sent unless it is given back."""

    def give_back(self, frame: bytes) -> None:
        """The frame could not leave: it is the next one again."""

    def cut(self) -> None:
        """The link is gone, and all streams with it."""
