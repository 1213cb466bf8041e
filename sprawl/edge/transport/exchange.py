"""Run the requests that Python handles, and write their responses to the connection.

A request's task starts eagerly, inside the socket's read callback. A handler that needs no I/O thus
responds without another iteration of the event loop, and a write joins the commit of the current tick.

An exception becomes a 500 if no headers were sent yet. Otherwise the connection is closed, so that
a truncated response never looks complete. A disconnect cancels the request's task. That includes the
disconnects at shutdown, so these tasks need no other supervision.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote

from starlette.responses import Response, StreamingResponse

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.edge.transport.request_headers import Headers
from sprawl.edge.transport.response_headers import LAST_CHUNK, DateCache, chunk, head

_log: Final = logging.getLogger("sprawl.edge")
_CLOSE: Final = (b"connection", b"close")


class ExchangeRunner:
    """Runs one task for each request. ``respond`` returns the request's response."""

    def __init__(
        self, respond: Callable[[Exchange], Awaitable[Response]], now_ns: Callable[[], int]
    ) -> None:
        self._respond: Final = respond
        self._now_ns: Final = now_ns
        self._loop: Final = asyncio.get_running_loop()
        self._date_header_cache: Final = DateCache()
        self._running: Final[dict[Connection, tuple[asyncio.Task[None], Exchange]]] = {}
        self._is_starting = False

    @property
    def open_count(self) -> int:
        """The number of requests in progress."""
        return len(self._running)

    def request(self, connection: Connection, request: ParsedRequest) -> None:
        """Start handling ``request``."""
        exchange = Exchange(connection, request, self._date_header_cache.at(self._now_ns()))
        # A response dispatches the next pipelined request, which must not occupy the event loop.
        was_starting, self._is_starting = self._is_starting, True
        try:
            work = self._run(exchange)
            task = asyncio.Task(
                work, loop=self._loop, name="edge.request", eager_start=not was_starting
            )
        finally:
            self._is_starting = was_starting
        if not exchange.is_finished:
            self._running[connection] = task, exchange

    def disconnected(self, connection: Connection) -> None:
        """Cancel the request of a client that has disconnected."""
        if (running := self._running.pop(connection, None)) is not None:
            running[0].cancel()

    def ended(self, connection: Connection) -> None:
        """Handle a half-close: cancel a pull, which would lease messages, and a wait. Finish others."""
        running = self._running.get(connection)
        if running is not None and unquote(running[1].path).endswith((":pull", ":wait")):
            self.disconnected(connection)

    async def _run(self, exchange: Exchange) -> None:
        try:
            response = await self._respond(exchange)
            if isinstance(response, StreamingResponse):
                await exchange.stream(response)
            else:
                exchange.send(response)
            if response.background is not None:
                await response.background()
        except asyncio.CancelledError:
            exchange.abort()
            raise
        except Exception:  # noqa: BLE001 - any unexpected error is logged and becomes a 500
            _log.exception("request failed", extra={"path": exchange.path})
            exchange.fail()
        finally:
            running = self._running.get(exchange.connection)
            if running is not None and running[1] is exchange:
                del self._running[exchange.connection]


class Exchange:
    """One request, and the state of its response. It implements ``interfaces.Body``.

    ``path`` is as sent. The parsed request is not kept, because it has a copy of the body.
    """

    __slots__ = (
        "_body",
        "_date",
        "_final_bytes_on_cancel",
        "_has_body",
        "_http_version",
        "_is_chunked",
        "_is_head_sent",
        "_is_interrupted",
        "_last_bytes",
        "_should_close",
        "connection",
        "headers",
        "is_finished",
        "method",
        "path",
        "query",
    )

    def __init__(self, connection: Connection, request: ParsedRequest, date: bytes) -> None:
        self.connection: Final = connection
        self.method: Final = request.method
        self.path: Final = request.path.partition("?")[0]
        self.query: Final = request.query
        self.headers: Final = Headers(request.headers)
        self.is_finished = False
        self._body = request.body
        self._http_version: Final = request.http_version
        self._date: Final = date
        self._should_close = not request.keep_alive
        self._has_body = self.method != "HEAD"
        self._is_head_sent = self._is_chunked = self._is_interrupted = False
        self._final_bytes_on_cancel = self._last_bytes = b""

    def take_body(self) -> bytes:
        """Return the request's body and release it."""
        body, self._body = self._body, b""
        return body

    @property
    def is_open(self) -> bool:
        """Whether the response has started and the client can accept more data now."""
        connection = self.connection
        is_streaming = self._is_head_sent and self._has_body and not self.is_finished
        must_wait = connection.is_paused or connection.is_output_throttled
        return is_streaming and not must_wait and not connection.is_closing

    def write(self, data: bytes) -> None:
        """Append to the body of a streaming response."""
        assert self._is_head_sent
        assert not self.is_finished
        self.connection.write(chunk(data) if self._is_chunked else data)

    def prepare_end(self, data: bytes) -> None:
        """Set the final bytes with which to end the body cleanly if the task is cancelled."""
        self._final_bytes_on_cancel = data

    def end_with(self, data: bytes) -> None:
        """Set a stream's last bytes, which then share one write with the end of the body."""
        self._last_bytes = data

    def mark_interrupted(self) -> None:
        """Omit the last chunk of a forwarded stream, so that the proxy resumes it elsewhere."""
        self._is_interrupted = self.connection.is_forwarded

    def send(self, response: Response) -> None:
        """Write a whole response."""
        self._write_head(response.status_code, response.raw_headers, bytes(response.body))
        self._finish()

    async def stream(self, response: StreamingResponse) -> None:
        """Write a response's chunks as fast as the client reads. The first one carries the head."""
        async for data in response.body_iterator:
            assert isinstance(data, bytes)
            if not self._is_head_sent:
                self._start_stream(response, data)
            elif self._has_body:
                self.write(data)
            await self.connection.drained()
        if not self._is_head_sent:
            self._start_stream(response, b"")
        self._end_stream(self._last_bytes)

    def abort(self) -> None:
        """End a cancelled response with the ``prepare_end`` bytes, or close the connection."""
        if self.is_finished:
            return
        if self._final_bytes_on_cancel and self._is_head_sent:
            # Send the last chunk too, or a forwarding node would resume the stream.
            self._should_close = True
            self._end_stream(self._final_bytes_on_cancel)
        else:
            self.is_finished = True
            self.connection.close()

    def fail(self) -> None:
        """Send an empty 500 if the response has not started, else abort it."""
        if self._is_head_sent:
            self.abort()
        else:
            self._should_close = True
            self.send(Response(status_code=500))

    def _start_stream(self, response: StreamingResponse, data: bytes) -> None:
        # nginx holds a stream back until its buffer is full unless told otherwise.
        headers = [*response.raw_headers, (b"x-accel-buffering", b"no")]
        if self._http_version == "1.0":
            self._should_close = True
        else:
            self._is_chunked, data = True, chunk(data)
            headers.append((b"transfer-encoding", b"chunked"))
        self._write_head(response.status_code, headers, data)

    def _write_head(self, status: int, headers: list[tuple[bytes, bytes]], data: bytes) -> None:
        if self._should_close:
            headers = [*headers, _CLOSE]
        elif self._http_version == "1.0":
            headers = [*headers, (b"connection", b"keep-alive")]
        encoded = head(status, headers, self._date)
        self._is_head_sent = True
        self.connection.write(encoded + data if self._has_body else encoded)

    def _end_stream(self, data: bytes) -> None:
        if self._is_chunked:
            data = chunk(data) if self._is_interrupted else chunk(data) + LAST_CHUNK
        if data and self._has_body:
            self.connection.write(data)
        self._finish()

    def _finish(self) -> None:
        self.is_finished = True
        self.connection.finish(self._should_close or self._is_interrupted)
