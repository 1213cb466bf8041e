"""Responses on a connection: framing, keep-alive, failure, disconnect."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from starlette.responses import Response, StreamingResponse

from sprawl.edge.transport.exchange import Exchange, ExchangeRunner
from tests.support.fakes.plain_node import START_NS, PlainConnection, PlainRequest

Respond = Callable[[Exchange], Awaitable[Response]]
DATE = b"Date: Thu, 01 Jan 2026 00:00:00 GMT\r\n"


def responding(body: bytes = b"", status: int = 200) -> Respond:
    async def respond(_: Exchange) -> Response:
        return Response(body, status)

    return respond


def streaming(*pieces: bytes | Exception) -> Respond:
    async def chunks() -> AsyncIterator[bytes]:
        for piece in pieces:
            if isinstance(piece, Exception):
                raise piece
            yield piece

    async def respond(_: Exchange) -> Response:
        return StreamingResponse(chunks())

    return respond


async def run(
    respond: Respond,
    request: PlainRequest | None = None,
    connection: PlainConnection | None = None,
) -> tuple[bytes, bool | None]:
    connection = connection or PlainConnection()
    runner = ExchangeRunner(respond, lambda: START_NS)
    runner.request(connection, request or PlainRequest())
    while runner.open_count:
        await asyncio.sleep(0)
    return bytes(connection.written), connection.finished


async def test_a_response_that_needs_no_io_is_written_at_once() -> None:
    connection = PlainConnection()
    ExchangeRunner(responding(b"hello"), lambda: START_NS).request(connection, PlainRequest())
    assert connection.written == b"HTTP/1.1 200 OK\r\n" + DATE + b"Content-Length: 5\r\n\r\nhello"
    assert connection.finished is False


async def test_pipelined_requests_take_turns_with_other_work() -> None:
    runner = ExchangeRunner(responding(b"x"), lambda: START_NS)

    class Pipelining(PlainConnection):
        def finish(self, close: bool) -> None:
            if self.written.count(b"200 OK") < 100:
                runner.request(self, PlainRequest())

    runner.request(connection := Pipelining(), PlainRequest())
    counts = [0]
    while runner.open_count:
        counts.append(connection.written.count(b"200 OK"))
        assert counts[-1] - counts[-2] <= 2
        await asyncio.sleep(0)
    assert connection.written.count(b"200 OK") == 100


@pytest.mark.parametrize(
    ("pieces", "body"), [([b"he", b"", b"llo"], b"2\r\nhe\r\n3\r\nllo\r\n"), ([], b"")]
)
async def test_streamed_body_is_chunked(pieces: list[bytes], body: bytes) -> None:
    written, close = await run(streaming(*pieces))
    assert written.endswith(b"Transfer-Encoding: chunked\r\n\r\n%b0\r\n\r\n" % body)
    assert close is False


async def test_streamed_body_to_http_1_0_ends_with_the_connection() -> None:
    written, close = await run(streaming(b"he", b"llo"), PlainRequest(http_version="1.0"))
    assert written.endswith(b"Connection: close\r\n\r\nhello")
    assert close is True


@pytest.mark.parametrize(
    ("version", "keep_alive", "header"),
    [
        ("1.1", True, b""),
        ("1.1", False, b"Connection: close\r\n"),
        ("1.0", False, b"Connection: close\r\n"),
        ("1.0", True, b"Connection: keep-alive\r\n"),
    ],
)
async def test_connection_header_announces_keep_alive(
    version: str, keep_alive: bool, header: bytes
) -> None:
    request = PlainRequest(http_version=version, keep_alive=keep_alive)
    written, close = await run(responding(b"x"), request)
    assert close is not keep_alive
    assert written.endswith(b"Content-Length: 1\r\n%b\r\nx" % header)


async def test_head_has_no_body() -> None:
    written, _ = await run(responding(b"hello"), PlainRequest(method="HEAD"))
    assert written.endswith(b"Content-Length: 5\r\n\r\n")


async def test_204_has_neither_length_nor_body() -> None:
    written, _ = await run(responding(status=204))
    assert written == b"HTTP/1.1 204 No Content\r\n" + DATE + b"\r\n"


async def test_exception_before_headers_sends_500_and_closes() -> None:
    written, close = await run(streaming(RuntimeError("defect")))
    assert written.startswith(b"HTTP/1.1 500 ")
    assert close is True


async def test_exception_after_headers_closes_the_connection() -> None:
    connection = PlainConnection()
    written, close = await run(streaming(b"he", RuntimeError("defect")), connection=connection)
    assert connection.is_closed
    assert close is None
    assert not written.endswith(b"0\r\n\r\n")


async def test_stream_applies_backpressure_and_stops_on_disconnect() -> None:
    connection = PlainConnection()
    connection.may_write.clear()
    runner = ExchangeRunner(streaming(b"he", b"llo"), lambda: START_NS)
    runner.request(connection, PlainRequest())
    await asyncio.sleep(0)
    assert connection.written.endswith(b"he\r\n")
    connection.is_closed = True
    runner.disconnected(connection)
    connection.may_write.set()
    await asyncio.sleep(0)
    assert connection.finished is None
    assert connection.written.endswith(b"he\r\n")


async def test_open_body_accepts_direct_writes() -> None:
    connection = PlainConnection()
    seen: list[bool] = []
    bodies: list[Exchange] = []

    async def chunks(body: Exchange) -> AsyncIterator[bytes]:
        seen.append(body.is_open)
        yield b"he"
        seen.append(body.is_open)
        body.write(b"llo")
        connection.may_write.clear()
        seen.append(body.is_open)
        connection.may_write.set()

    async def respond(exchange: Exchange) -> Response:
        bodies.append(exchange)
        return StreamingResponse(chunks(exchange))

    written, _ = await run(respond, connection=connection)
    assert written.endswith(b"\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n")
    assert [*seen, bodies[0].is_open] == [False, True, False, False]
