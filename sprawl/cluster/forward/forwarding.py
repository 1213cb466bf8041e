"""Forward local clients' requests to peers, and accept the requests that peers forward.

All data for a peer from one event loop iteration is sent as one frame. Without a link, a request
waits briefly and then fails.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import cast

from sprawl._hot.interfaces import Client, Sink
from sprawl._hot.streams import FrameExchange, Stream, Streams
from sprawl.cluster.forward.transport import VirtualTransport
from sprawl.limits import FORWARD_HOPS_MAX, FORWARD_LINK_WAIT_S


class Forwarding(FrameExchange):
    """Manages the forwarding streams to every node, including a loopback to ``node_id`` itself.

    Args:
        send: Sends a frame to a peer. Returns False without a link or credit.
        accept: Creates the protocol for an incoming connection, as for a listening socket.
        hurry: Flushes a peer's link before the current event loop iteration ends.
        table_epoch: Returns the epoch of the slot table in use.
        link_wait_s: How long requests for a disconnected node wait for a link.
    """

    def __init__(
        self,
        node_id: str,
        send: Callable[[str, bytes], bool],
        accept: Callable[[], asyncio.BaseProtocol],
        *,
        hurry: Callable[[str], None] = lambda _: None,
        table_epoch: Callable[[], int] = lambda: 0,
        link_wait_s: float = FORWARD_LINK_WAIT_S,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        super().__init__(node_id, send, self._loop.call_soon)
        self._new_protocol = accept
        self._hurry = hurry
        self._table_epoch = table_epoch
        self._link_wait_s = link_wait_s
        self._streams_by_peer[node_id] = self._new_streams(node_id)
        self._unlinked_streams: dict[str, Streams] = {}
        self.relays: Mapping[str, str] = {}
        """Maps each unreachable node to a peer that accepts its requests and forwards them."""

    def open(
        self, node_id: str, address: str, port: int, hops: int, sink: Sink, identity: str = ""
    ) -> Stream:
        """Open a stream that forwards the connection of the client at ``address`` and ``port``.

        ``hops`` is how often its requests will have been forwarded on arrival, and ``sink``
        receives the responses. ``sink.cut`` is called if no link to ``node_id`` comes up in time.
        ``identity`` is the client's encoded principal, if it has one.
        """
        may_relay = node_id not in self._streams_by_peer and hops < FORWARD_HOPS_MAX
        relay = self.relays.get(node_id) if may_relay else None
        if relay is not None:
            # Leave the relay exactly one hop. Just after a leader dies, each survivor assumes that
            # the others still reach it, and requests would loop.
            node_id, hops = relay, FORWARD_HOPS_MAX - 1
        streams = self._streams_by_peer.get(node_id) or self._unlinked_streams.get(node_id)
        if streams is None:
            streams = self._unlinked_streams[node_id] = self._new_streams(node_id)
            self._loop.call_later(self._link_wait_s, self._expire_waiting, node_id, streams)
        client = f"{address}\0{identity}" if identity else address
        stream = streams.open(client, port, hops, self._table_epoch(), sink)
        stream.is_relayed = relay is not None
        return stream

    # --- Link events ---

    def link_up(self, node_id: str) -> None:
        """Start using a new link to a peer, and send the requests that were waiting for it."""
        self.link_down(node_id)
        streams = self._unlinked_streams.pop(node_id, None) or self._new_streams(node_id)
        self._streams_by_peer[node_id] = streams
        self.flush(node_id)

    def link_down(self, node_id: str) -> None:
        """Abort all streams to and from a peer."""
        if streams := self._streams_by_peer.pop(node_id, None):
            streams.cut()

    # --- Internals ---

    def _new_streams(self, node_id: str) -> Streams:
        def hurry() -> None:
            self.flush(node_id)
            self._hurry(node_id)

        return Streams(
            self._accept,
            wake=partial(self._loop.call_soon, self.flush, node_id),
            hurry=hurry,
            failed=self._report_connection_error,
        )

    def _expire_waiting(self, node_id: str, streams: Streams) -> None:
        if self._unlinked_streams.get(node_id) is streams:
            del self._unlinked_streams[node_id]
            streams.cut()

    def _accept(self, caller: str, port: int, hops: int, _epoch: int, stream: Stream) -> None:
        # The epoch is unused: if the sender's table is newer, Raft is already delivering it.
        protocol = cast("asyncio.Protocol", self._new_protocol())
        address, _, identity = caller.partition("\0")
        client = Client(address, port, hops, identity)
        protocol.connection_made(VirtualTransport(client, stream, protocol, self._loop))

    def _report_connection_error(self, error: Exception) -> None:
        self._loop.call_exception_handler(
            {"message": "unexpected error in a forwarded connection", "exception": error}
        )
