"""A minimal HTTP/1.1 client connection for webhooks.

It connects only to addresses that were already checked, and never resolves names or follows
redirects. A response body is read, up to a size limit, only so that the connection can be reused.
"""

import asyncio
from collections.abc import Sequence
from ssl import SSLContext
from typing import Final, NamedTuple

import httptools

from sprawl.delivery.push.target import Target
from sprawl.errors import BadAnswer, ConnectionFailed
from sprawl.limits import PUSH_RESPONSE_BYTES_MAX

_READ_BYTES: Final = 16 * 1024


class Response(NamedTuple):
    """A response's status and raw ``Retry-After`` header, which is empty if absent."""

    status: int
    retry_after: str


class Connection:
    """An open connection that carries one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.opened_s: Final = asyncio.get_running_loop().time()
        self._reader = reader
        self._writer = writer
        self._is_keep_alive = True

    @property
    def is_usable(self) -> bool:
        """Whether another request may be sent."""
        return self._is_keep_alive and not self._reader.at_eof() and not self._writer.is_closing()

    def close(self) -> None:
        """Abort the connection immediately."""
        self._writer.transport.abort()

    async def post(self, request: bytes) -> Response:
        """Send an encoded request and return the response.

        Raises ConnectionFailed if the connection closes first, and BadAnswer for invalid HTTP.
        """
        self._writer.write(request)
        head, received = _ResponseParser(), 0
        while not head.is_complete:
            try:
                chunk = await self._reader.read(_READ_BYTES)
            except OSError as error:
                chunk, head.error_suffix = b"", f": {error}"
            received += len(chunk)
            if not chunk or received > PUSH_RESPONSE_BYTES_MAX:
                self._is_keep_alive = False
                break
            head.feed(chunk)
        self._is_keep_alive = self._is_keep_alive and head.is_keep_alive
        if head.status:
            return Response(head.status, head.retry_after)
        if not received:
            raise ConnectionFailed(
                f"connection closed before a response{head.error_suffix}", code="connection_lost"
            )
        raise BadAnswer(f"incomplete or invalid HTTP response{head.error_suffix}")


class _ResponseParser:
    """Collects the status and ``Retry-After`` header from parser callbacks."""

    def __init__(self) -> None:
        self.status = 0
        self.retry_after = ""
        self.is_complete = False
        self.is_keep_alive = False
        self.error_suffix = ""
        self._parser = httptools.HttpResponseParser(self)

    def feed(self, chunk: bytes) -> None:
        """Parse received bytes."""
        try:
            self._parser.feed_data(chunk)
        except httptools.HttpParserError as error:
            # An error after the status only affects the body, which is not needed.
            self.error_suffix, self.is_complete, self.is_keep_alive = f": {error}", True, False

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() == b"retry-after" and not self.status:
            self.retry_after = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """Record the final status, ignoring interim 1xx responses."""
        status = self._parser.get_status_code()
        if status < 200:
            self.retry_after = ""
        elif not self.status:
            self.status = status
            self.is_keep_alive = self._parser.should_keep_alive()

    def on_message_complete(self) -> None:
        self.is_complete = bool(self.status)


async def connect(
    target: Target, addresses: Sequence[str], tls: SSLContext | None, timeout_s: float
) -> Connection:
    """Connect to the first address that accepts. Raises ConnectionFailed if none does in time."""
    failures: dict[str, None] = {}
    try:
        async with asyncio.timeout(timeout_s):
            for address in addresses:
                try:
                    reader, writer = await asyncio.open_connection(
                        address,
                        target.port,
                        ssl=tls,
                        server_hostname=target.host if tls is not None else None,
                    )
                except OSError as error:
                    failures[str(error)] = None
                else:
                    return Connection(reader, writer)
    except TimeoutError:
        failures[f"timed out after {timeout_s:g} s"] = None
    raise ConnectionFailed(f"no connection to {target.authority}: {'; '.join(failures)}")
