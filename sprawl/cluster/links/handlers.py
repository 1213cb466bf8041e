"""Pass the messages and requests of peers to the handlers of their channels."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

from sprawl.cluster.links.connection import Connection
from sprawl.errors import (
    Closed,
    InternalError,
    NotAvailable,
    SprawlError,
)
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.links")

MessageHandler = Callable[[str, bytes], None]
RequestHandler = Callable[[str, bytes], bytes | Awaitable[bytes]]
Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class ChannelHandlers:
    """The registered handlers, which serve all connections."""

    def __init__(self, spawn: Spawn) -> None:
        self._spawn: Final = spawn
        self.message_handlers: Final[dict[int, MessageHandler]] = {}
        self._request_handlers: Final[dict[int, RequestHandler]] = {}

    def on_message(self, channel: Channel, handler: MessageHandler) -> None:
        """Register ``handler(node_id, body)`` to receive a channel's messages in order."""
        self.message_handlers[channel] = handler

    def on_request(self, channel: Channel, handler: RequestHandler) -> None:
        """Register ``handler(node_id, body)`` to serve a channel's requests.

        It returns bytes, a future, or a coroutine, which costs a task per request. An error that it
        raises is raised in the remote caller.
        """
        self._request_handlers[channel] = handler

    def request(self, connection: Connection, channel: int, request_id: int, body: bytes) -> None:
        """Pass a request to its channel's handler, and send the result to the peer."""
        handler = self._request_handlers.get(channel)
        if handler is None or (connection.is_one_shot and channel != Channel.JOIN):
            connection.fail(
                request_id, NotAvailable(f"no handler for requests on channel {channel}")
            )
            return
        assert connection.peer is not None
        try:
            response = handler(connection.peer.node_id, body)
        except Exception as error:  # noqa: BLE001 # returned to the caller
            connection.fail(request_id, _remote_error(error))
            return
        if isinstance(response, bytes):
            connection.reply(request_id, response)
        elif isinstance(response, asyncio.Future):
            response.add_done_callback(partial(_respond_from_future, connection, request_id))
        else:
            self._spawn("links.request", _respond(connection, request_id, response))


async def _respond(connection: Connection, request_id: int, response: Awaitable[bytes]) -> None:
    try:
        connection.reply(request_id, await response)
    except Exception as error:  # noqa: BLE001 # returned to the caller
        connection.fail(request_id, _remote_error(error))


def _respond_from_future(
    connection: Connection, request_id: int, response: asyncio.Future[bytes]
) -> None:
    error = Closed("the request was cancelled") if response.cancelled() else response.exception()
    if error is None:
        connection.reply(request_id, response.result())
    else:
        connection.fail(request_id, _remote_error(error))


def _remote_error(error: BaseException) -> SprawlError:
    """Return the error to send to the caller. An unexpected one is logged here and masked."""
    if isinstance(error, SprawlError):
        return error
    _log.error("Unexpected error while handling a peer's request", exc_info=error)
    return InternalError("internal error on the peer; see its log for details")
