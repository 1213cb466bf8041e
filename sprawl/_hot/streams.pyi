"""Multiplexes forwarded connections over the links to other nodes."""

from collections.abc import Callable

from typing_extensions import disjoint_base

from sprawl._hot.interfaces import Sink

@disjoint_base
class Stream:
    """One end of a flow-controlled byte stream between two nodes."""

    sink: Sink
    is_relayed: bool
    """Whether the peer relays the stream to a third node."""
    high: int
    low: int
    @property
    def backlog_bytes(self) -> int:
        """Bytes waiting for credit. The sink is paused above ``high`` and resumed at ``low``."""

    @property
    def is_open(self) -> bool:
        """Whether the stream can still carry data in either direction."""

    @property
    def is_dismissed(self) -> bool:
        """Whether the peer dropped the client deliberately, which rules out a retry."""

    def write(self, buffer: bytes | bytearray | memoryview) -> None:
        """Send bytes, buffering them until there is credit."""

    def end(self) -> None:
        """Signal the end of output once the backlog has been sent."""

    def reset(self, *, dismisses: bool = False) -> None:
        """Abort without notifying the sink. ``dismisses`` tells the peer to drop the client."""

    def pause(self) -> None:
        """Stop granting credit to the peer."""

    def resume(self) -> None:
        """Resume granting credit, including for bytes received while paused."""

@disjoint_base
class Streams:
    """All streams on one link to another node."""

    def __init__(
        self,
        accept: Callable[[str, int, int, int, Stream], None],
        *,
        wake: Callable[[], object],
        hurry: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        """Create the multiplexer.

        ``accept(address, port, hops, table_epoch, stream)`` must set an incoming stream's sink.
        ``wake`` is called when output is queued, ``hurry`` when it should be flushed at once, and
        ``failed`` with any exception from a sink.
        """

    @property
    def overdraft_bytes(self) -> int:
        """The bytes that the open streams have sent beyond their credit."""

    @property
    def count(self) -> int:
        """The number of open streams, whichever side opened them."""

    def open(self, address: str, port: int, hops: int, table_epoch: int, sink: Sink) -> Stream:
        """Open a stream on behalf of the client at ``address`` and ``port``."""

    def receive(self, body: bytes) -> None:
        """Process a frame from the peer. Raise ``LinkBroken`` if it is malformed."""

    def take(self) -> bytes | None:
        """Return the next frame to send. It counts as sent unless passed to ``give_back``."""

    def give_back(self, frame: bytes) -> None:
        """Requeue a frame that could not be sent."""

    def cut(self) -> None:
        """Fail all streams because the link was lost."""

@disjoint_base
class FrameExchange:
    """Passes frames between each peer's streams and its link."""

    def __init__(
        self, node_id: str, send: Callable[[str, bytes], bool], call_soon: Callable[..., object]
    ) -> None:
        """``send`` returns False without a link or credit. Frames for ``node_id`` loop back."""

    @property
    def _node_id(self) -> str: ...
    @property
    def _streams_by_peer(self) -> dict[str, Streams]: ...
    def receive(self, node_id: str, body: bytes) -> None:
        """Process a frame from a peer. Raises LinkBroken, which closes the link, if it is invalid."""

    def flush(self, node_id: str) -> None:
        """Send a peer's queued frames, as far as its link has credit."""
