"""Send typed requests to peers, and dispatch theirs to the registered handlers."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from inspect import isawaitable
from typing import Any, Final, Protocol

from sprawl.errors import LinkBroken
from sprawl.rpc.channels import Channel
from sprawl.rpc.request import PeerRequest

type Handler[Request, Result] = Callable[[str, Request], Result | Awaitable[Result]]
"""Takes the sender's node id and its request. An error that it raises is raised in the sender."""

_PREFIX_CHARACTERS: Final = re.compile(rb"[a-z :]*")
_LONG_ARRAY_MARKER: Final = b"\xdc"


class Transport(Protocol):
    """Carries encoded requests. Implemented by ``cluster.links.Links``."""

    def call(
        self, node_id: str, channel: Channel, body: bytes, timeout_s: float
    ) -> asyncio.Future[bytes]:
        """Send a request, and return a future of the response."""

    def on_request(
        self, channel: Channel, handler: Callable[[str, bytes], bytes | Awaitable[bytes]]
    ) -> None:
        """Set the handler of a channel's requests."""


class RpcEndpoint:
    """A node's table of request handlers, by channel, prefix and tag."""

    def __init__(self, transport: Transport) -> None:
        self._transport: Final = transport
        self._handlers: Final[
            dict[tuple[Channel, bytes, object], tuple[type[PeerRequest[Any]], Handler[Any, Any]]]
        ] = {}

    def register[Request: PeerRequest[Any]](
        self, kind: type[Request], handler: Handler[Request, object]
    ) -> None:
        """Serve the peers' requests of a type. A handler that is not async needs no task."""
        wire = kind.wire
        key = wire.channel, wire.prefix, wire.tag_of(kind)
        if isinstance(key[2], int) and key[2] >= 128:
            raise ValueError(f"the tag of {kind.__name__} must be below 128")
        if self._handlers.get(key, (kind,))[0] is not kind:
            raise ValueError(f"{kind.__name__} has the encoding of another request: {key}")
        self._handlers[key] = kind, handler
        self._transport.on_request(wire.channel, partial(self.dispatch, wire.channel))

    async def call[Result](self, node_id: str, request: PeerRequest[Result]) -> Result:
        """Return a peer's result. Raises its error, LinkBroken, or an error of ``Links.call``."""
        return request.decode_result(await self.send(node_id, request))

    def send(
        self, node_id: str, request: PeerRequest[Any], timeout_s: float = 0
    ) -> asyncio.Future[bytes]:
        """Send a request now, as ``Links.call`` does. The response is for ``decode_result``."""
        wire = request.wire
        body = wire.prefix + wire.encode(request)
        return self._transport.call(node_id, wire.channel, body, timeout_s or wire.timeout_s)

    def dispatch(self, channel: Channel, sender: str, body: bytes) -> bytes | Awaitable[bytes]:
        """Run the handler of an encoded request. Raises LinkBroken if it is unknown or malformed."""
        prefix = _PREFIX_CHARACTERS.findall(body[:32])[0]
        rest, handlers = body[len(prefix) :], self._handlers
        found = handlers.get((channel, prefix, _tag(rest))) or handlers.get((channel, prefix, None))
        if found is None:
            raise LinkBroken(f"unknown request {body[:16]!r} on channel {channel.name}")
        kind, handler = found
        encode = partial(kind.wire.encode_result, kind.result_type())
        result = handler(sender, kind.wire.decode(kind, rest))
        return _encode_later(encode, result) if isawaitable(result) else encode(result)


def _tag(body: bytes) -> int | None:
    """Return the first element of a MessagePack array, without decoding it. Tags are below 128."""
    at = 3 if body.startswith(_LONG_ARRAY_MARKER) else 1
    return body[at] if len(body) > at else None


async def _encode_later(encode: Callable[[object], bytes], result: Awaitable[object]) -> bytes:
    return encode(await result)
