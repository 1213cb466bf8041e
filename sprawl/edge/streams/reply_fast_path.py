"""Serve a requester's plain wait for its reply without the ASGI application.

An unusual, denied or malformed request is left to that application.
"""

import asyncio
import re
from typing import Final

import msgspec

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.names import check_topic_name
from sprawl.edge.schemas.replies import ReceiveReply
from sprawl.edge.transport.response_headers import DateCache
from sprawl.errors import InvalidRequest
from sprawl.security import rights

_PATH: Final = re.compile(r"/v1/topics/([\w.-]+)/replies:receive", re.ASCII)
# The application checks these headers, or warns that it ignores them.
_UNUSUAL_HEADER_PREFIXES: Final = (b"origin", b"sec-fetch-site", b"sprawl", b"x-sprawl", b"if-")
_DECODER: Final = msgspec.json.Decoder(ReceiveReply)
_RESPONSE: Final = (
    b"HTTP/1.1 200 OK\r\nDate: %b\r\nContent-Length: %d\r\nContent-Type: application/json\r\n\r\n%b"
)


class ReplyFastPath:
    """Handles the ``replies:receive`` requests of one port."""

    def __init__(self, broker: BrokerServices) -> None:
        self._broker: Final = broker
        self._date_header_cache: Final = DateCache()
        self._waits: Final[dict[Connection, asyncio.Task[None]]] = {}

    def handle(self, connection: Connection, request: ParsedRequest) -> bool:
        """Take responsibility for a request. Return False if the application must handle it."""
        if (path := _PATH.fullmatch(request.path)) is None or not _is_plain(request):
            return False
        topic, guard = path[1], connection.guard
        if guard is not None and (guard.error or not rights.may_publish(guard.principal, topic)):
            return False
        try:
            check_topic_name(topic)
            wait = _DECODER.decode(request.body)
        except msgspec.DecodeError, UnicodeDecodeError, InvalidRequest:
            return False
        if wait.secret is msgspec.UNSET or self._broker.consumers.pulls.is_draining:
            return False
        work = self._respond(connection, topic, wait.secret, wait.wait_s)
        self._waits[connection] = self._broker.spawn("edge.reply", work)
        return True

    def disconnected(self, connection: Connection) -> bool:
        """Cancel the wait of a client that has disconnected, and return whether it had one."""
        if (task := self._waits.pop(connection, None)) is None:
            return False
        task.cancel()
        connection.close()
        return True

    async def _respond(
        self, connection: Connection, topic: str, secret: str, wait_s: float
    ) -> None:
        reply = await self._broker.consumers.replies.receive(topic, secret, wait_s)
        del self._waits[connection]
        body = b'{"reply":%b}' % (reply or b"null")
        date = self._date_header_cache.at(self._broker.view.now_ns())
        connection.write(_RESPONSE % (date, len(body), body))
        connection.finish(False)


def _is_plain(request: ParsedRequest) -> bool:
    return (
        request.method == "POST"
        and not request.query
        and request.keep_alive
        and request.http_version == "1.1"
        and not any(
            name.startswith(_UNUSUAL_HEADER_PREFIXES)
            or (name == b"content-type" and value != b"application/json")
            for name, value in request.headers
        )
    )
