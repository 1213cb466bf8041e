"""Calls between simulated nodes on one channel.

A response travels only on the connection of its request. If that connection is lost, the handler
still runs to completion.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable, Collection, Coroutine
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from sprawl.errors import ConnectionFailed, SprawlError, Timeout, Unavailable
from sprawl.rpc.channels import Channel
from sprawl.rpc.endpoint import RpcEndpoint
from tests.sim.net import Link

if TYPE_CHECKING:
    from tests.sim.host import Host

# Frame type and request id.
_HEAD: Final = struct.Struct("<BI")
_REQUEST, _RESPONSE, _REJECTION, _UNKNOWN = range(4)


class Calls:
    """One node's stand-in for the RPC methods of ``Links``."""

    def __init__(
        self,
        host: Host,
        loop: asyncio.AbstractEventLoop,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._host: Final = host
        self._loop: Final = loop
        self._spawn: Final = spawn
        self._numbers: Final = count()
        self._pending: Final[dict[int, tuple[str, asyncio.Future[bytes]]]] = {}
        self._handler: Callable[[str, bytes], bytes | Awaitable[bytes]]
        self.rpc: Final = RpcEndpoint(self)

    def on_request(
        self, channel: Channel, handler: Callable[[str, bytes], bytes | Awaitable[bytes]]
    ) -> None:
        self._channel, self._handler = channel, handler

    @property
    def node_ids(self) -> Collection[str]:
        return self._host.links.keys()

    def call(self, peer: str, channel: Channel, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        number = next(self._numbers)
        if not self._host.send(peer, channel, _HEAD.pack(_REQUEST, number) + body):
            raise ConnectionFailed(f"there is no link to node {peer}")
        response: asyncio.Future[bytes] = self._loop.create_future()
        self._pending[number] = peer, response
        self._loop.call_later(timeout_s, self._time_out, number)
        return response

    def handle_message(self, peer: str, frame: bytes) -> None:
        """Handle an incoming frame."""
        (kind, number), body = _HEAD.unpack_from(frame), frame[_HEAD.size :]
        if kind == _REQUEST:
            self._spawn(self._reply(peer, self._host.links[peer], number, body))
        elif kind == _RESPONSE:
            self._end(number, body)
        else:
            error = Unavailable if kind == _REJECTION else Timeout
            self._end(number, error(f"error from node {peer}", code=body.decode()))

    def lose(self, peer: str) -> None:
        """Fail all pending calls to a disconnected peer."""
        for number in [number for number, (asked, _) in self._pending.items() if asked == peer]:
            self._end(number, ConnectionFailed("the link has ended", code="connection_lost"))

    async def _reply(self, peer: str, link: Link, number: int, body: bytes) -> None:
        try:
            response = self._handler(peer, body)
            kind, body = _RESPONSE, response if isinstance(response, bytes) else await response
        except (Unavailable, Timeout) as error:
            kind, body = _REJECTION if error.outcome == "none" else _UNKNOWN, error.code.encode()
        if self._host.links.get(peer) is link:
            self._host.send(peer, self._channel, _HEAD.pack(kind, number) + body)

    def _time_out(self, number: int) -> None:
        if number in self._pending:
            self._end(number, Timeout("the request timed out"))

    def _end(self, number: int, outcome: bytes | SprawlError) -> None:
        _, response = self._pending.pop(number, ("", None))
        if response is None or response.done():
            return
        if isinstance(outcome, bytes):
            response.set_result(outcome)
        else:
            response.set_exception(outcome)
