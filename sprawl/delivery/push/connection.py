"""A minimal HTTP/1.1 client connection for webhooks.

It connects only to addresses that were already checked, and never resolves names or follows
redirects. A response body is read, up to a size limit, only so that the connection can be reused.
"""

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial
from ssl import SSLContext
from typing import Final, NamedTuple, SupportsIndex

import httptools

from sprawl.delivery.push.target import Target
from sprawl.errors import BadAnswer, ConnectionFailed
from sprawl.limits import PUSH_RESPONSE_BYTES_MAX
from sprawl.util.http_proxy import HttpProxy, unused_proxy_hint

_READ_BYTES: Final = 16 * 1024
# The status decides the result, so a slow body only costs the connection.
_BODY_TIMEOUT_S: Final = 1.0


class Response(NamedTuple):
    """A response's status and the raw values of three headers, which are empty if absent."""

    status: int
    retry_after: str
    date: str
    location: str


class _Reader(asyncio.StreamReader):
    """A stream that counts the bytes that it has received."""

    received_bytes = 0

    def feed_data(self, data: Iterable[SupportsIndex]) -> None:
        data = bytes(data)
        self.received_bytes += len(data)
        super().feed_data(data)


class Connection:
    """An open connection that carries one request at a time."""

    def __init__(self, reader: _Reader, writer: asyncio.StreamWriter) -> None:
        self.opened_s: Final = asyncio.get_running_loop().time()
        self._reader = reader
        self._writer = writer
        self._is_keep_alive = True
        self._parsed_bytes = 0

    @property
    def is_usable(self) -> bool:
        """Whether another request may be sent."""
        return (
            self._is_keep_alive
            and not self._reader.at_eof()
            and not self._writer.is_closing()
            # Unsolicited bytes would be taken for the next response.
            and self._reader.received_bytes == self._parsed_bytes
            # The endpoint may have responded without reading the whole request.
            and not self._writer.transport.get_write_buffer_size()
        )

    def close(self) -> None:
        """Abort the connection immediately."""
        self._writer.transport.abort()

    async def post(self, request: bytes, deadline_s: float) -> Response:
        """Send an encoded request and return the response.

        Raises TimeoutError if there is no status at the event loop's time ``deadline_s``,
        ConnectionFailed if the connection closes first, and BadAnswer for invalid HTTP.
        """
        self._writer.write(request)
        head, received = _ResponseParser(), 0
        try:
            async with asyncio.timeout_at(deadline_s) as timeout:
                while not head.is_complete:
                    chunk = await self._read_chunk(head)
                    received += len(chunk)
                    if not chunk or received > PUSH_RESPONSE_BYTES_MAX:
                        break
                    head.feed(chunk)
                    if head.status and not head.is_complete:
                        now_s = asyncio.get_running_loop().time()
                        deadline_s = min(deadline_s, now_s + _BODY_TIMEOUT_S)
                        timeout.reschedule(deadline_s)
        except TimeoutError:
            if not head.status:
                raise
        self._parsed_bytes += received
        self._is_keep_alive = head.is_complete and head.is_keep_alive
        if head.status:
            return Response(head.status, head.retry_after, head.date, head.location)
        if not received:
            raise ConnectionFailed(
                f"connection closed before a response{head.error_suffix}", code="connection_lost"
            )
        raise BadAnswer(f"incomplete or invalid HTTP response{head.error_suffix}")

    async def _read_chunk(self, head: _ResponseParser) -> bytes:
        """Return the next bytes, or none if the connection has closed or failed."""
        try:
            return await self._reader.read(_READ_BYTES)
        except OSError as error:
            head.error_suffix = f": {error}"
            return b""


class _ResponseParser:
    """Collects the fields of a ``Response`` from parser callbacks."""

    def __init__(self) -> None:
        self.status = 0
        self.retry_after = ""
        self.date = ""
        self.location = ""
        self.is_complete = False
        self.is_keep_alive = False
        self.error_suffix = ""
        self._parser = httptools.HttpResponseParser(self)

    def feed(self, chunk: bytes) -> None:
        """Parse received bytes."""
        try:
            self._parser.feed_data(chunk)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            # An error after the status only affects the body, which is not needed.
            self.error_suffix, self.is_complete, self.is_keep_alive = f": {error}", True, False

    def on_message_begin(self) -> None:
        """Give up the connection if a second response follows the final one."""
        self.is_keep_alive = False

    def on_header(self, name: bytes, value: bytes) -> None:
        if self.status:
            return
        match name.lower():
            case b"retry-after":
                self.retry_after = value.decode("latin-1")
            case b"date":
                self.date = value.decode("latin-1")
            case b"location":
                self.location = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """Record the final status, ignoring interim 1xx responses."""
        status = self._parser.get_status_code()
        if status < 200:
            self.retry_after = self.date = self.location = ""
        elif not self.status:
            self.status = status
            self.is_keep_alive = self._parser.should_keep_alive()

    def on_message_complete(self) -> None:
        self.is_complete = bool(self.status)


async def connect(
    target: Target,
    addresses: Sequence[str],
    tls: SSLContext | None,
    timeout_s: float,
    proxy: HttpProxy | None = None,
) -> Connection:
    """Connect to the first address that accepts. Raises ConnectionFailed if none does in time."""
    failures: dict[str, None] = {}
    try:
        async with asyncio.timeout(timeout_s):
            for address in addresses:
                try:
                    return await _open(target, address, tls, proxy)
                except OSError as error:
                    failures[str(error)] = None
    except TimeoutError:
        failures[f"timed out after {timeout_s:g} s"] = None
    route = "" if proxy is None else " through a proxy"
    hint = unused_proxy_hint("-pushProxy", is_tls=target.is_tls) if proxy is None else ""
    raise ConnectionFailed(
        f"no connection to {target.authority}{route}: {'; '.join(failures)}{hint}"
    )


async def _open(
    target: Target, address: str, tls: SSLContext | None, proxy: HttpProxy | None
) -> Connection:
    loop, reader = asyncio.get_running_loop(), _Reader()
    create = partial(
        loop.create_connection,
        lambda: asyncio.StreamReaderProtocol(reader),
        ssl=tls,
        server_hostname=target.host if tls is not None else None,
    )
    if proxy is None:
        transport, protocol = await create(host=address, port=target.port)
    else:
        transport, protocol = await create(sock=await proxy.open_tunnel(address, target.port))
    return Connection(reader, asyncio.StreamWriter(transport, protocol, reader, loop))
