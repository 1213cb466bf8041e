"""Forwards requests of this node's clients to other nodes, and takes in theirs.

In: word of links that come up, go down and have room again; their frames. Out: frames. Invariants:
what one turn of the loop brought for a node leaves as one frame, so do the answers; without a link a
request waits a moment, then its client is told. Source: docs/design/forwarding.md.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import cast

from sprawl._hot.streams import Stream, Streams
from sprawl.cluster.forward.sink import Client, Sink
from sprawl.cluster.forward.transport import VirtualTransport
from sprawl.limits import FORWARD_HOPS_MAX, FORWARD_LINK_WAIT_S


class Forwarding:
    """The streams with all nodes; ``node_id`` is this one, which has a way to itself.

    ``send(node_id, body)`` puts a frame on the link's channel for forwarding; False without a link or
    credit. ``hurry(node_id)`` has the link write it before this turn of the loop ends. ``accept()`` makes the protocol of a connection, as a listening socket would.
    ``table_epoch()`` is that of the slot table in use. Requests for a node without a link wait ``link_wait_s`` for one.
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
        self._node_id = node_id
        self._send = send
        self._new_protocol = accept
        self._hurry = hurry
        self._table_epoch = table_epoch
        self._loop = asyncio.get_running_loop()
        self._link_wait_s = link_wait_s
        self._peers = {node_id: self._new_streams(node_id)}
        self._unlinked: dict[str, Streams] = {}
        self.relays: Mapping[str, str] = {}
        """Nodes that are reached through another one, which serves these requests as those of any client."""

    @property
    def streams_count(self) -> int:
        """Open streams, of both directions."""
        return sum(streams.count for streams in self._peers.values())

    def open(self, node_id: str, address: str, port: int, hops: int, sink: Sink) -> Stream:
        """A stream to a node for one client; when no link comes up in time, its sink is told."""
        may_relay = node_id not in self._peers and hops < FORWARD_HOPS_MAX
        relay = self.relays.get(node_id) if may_relay else None
        if relay is not None:
            # The relay gets one hop, which has to be the last: of a leader that has just died
            # each survivor believes that the others still reach it.
            node_id, hops = relay, FORWARD_HOPS_MAX - 1
        streams = self._peers.get(node_id) or self._unlinked.get(node_id)
        if streams is None:
            streams = self._unlinked[node_id] = self._new_streams(node_id)
            self._loop.call_later(self._link_wait_s, self._give_up, node_id, streams)
        stream = streams.open(address, port, hops, self._table_epoch(), sink)
        stream.is_relayed = relay is not None
        return stream

    # --- What the links tell. ---

    def link_up(self, node_id: str) -> None:
        """There is a link to the node."""
        self.link_down(node_id)
        streams = self._unlinked.pop(node_id, None) or self._new_streams(node_id)
        self._peers[node_id] = streams
        self._flush(node_id, streams)

    def link_down(self, node_id: str) -> None:
        """There is none any more: its streams end."""
        if streams := self._peers.pop(node_id, None):
            streams.cut()

    def receive(self, node_id: str, body: bytes) -> None:
        """Takes a frame of the node; raises LinkBroken for what is none, and the link ends."""
        if streams := self._peers.get(node_id):
            streams.receive(body)
            # The answers that are there leave together.
            self._flush(node_id, streams)

    def credited(self, node_id: str) -> None:
        """The link has room again."""
        if streams := self._peers.get(node_id):
            self._flush(node_id, streams)

    # --- Inside. ---

    def _new_streams(self, node_id: str) -> Streams:
        def wake() -> None:
            self._loop.call_soon(self._flush, node_id, streams)

        def hurry() -> None:
            self._flush(node_id, streams)
            self._hurry(node_id)

        streams = Streams(self._accept, wake=wake, hurry=hurry, failed=self._failed)
        return streams

    def _give_up(self, node_id: str, streams: Streams) -> None:
        if self._unlinked.get(node_id) is streams:
            del self._unlinked[node_id]
            streams.cut()

    def _flush(self, node_id: str, streams: Streams) -> None:
        if self._peers.get(node_id) is not streams:
            return
        while (frame := streams.take()) is not None:
            if node_id == self._node_id:
                self._loop.call_soon(self.receive, node_id, frame)
            elif not self._send(node_id, frame):
                # Its credit comes back, or the link is about to be reported down.
                streams.give_back(frame)
                return

    def _accept(self, address: str, port: int, hops: int, _epoch: int, stream: Stream) -> None:
        # A newer table is on its way already, with the agreement.
        protocol = cast("asyncio.Protocol", self._new_protocol())
        client = Client(address, port, hops)
        protocol.connection_made(VirtualTransport(client, stream, protocol, self._loop))

    def _failed(self, error: Exception) -> None:
        self._loop.call_exception_handler(
            {"message": "a forwarded connection met a defect", "exception": error}
        )
