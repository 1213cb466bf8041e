"""Send the requests of an httpx client to the node's HTTP application, without a socket."""

import asyncio
import http.client
import io
import time
from types import SimpleNamespace
from typing import Any, cast

import httpx

from sprawl.edge.app import Application
from sprawl.edge.transport.exchange import ExchangeRunner
from tests.support.fakes.plain_node import PlainConnection, PlainRequest


class _Connection(PlainConnection):
    def __init__(self, peer: str) -> None:
        super().__init__(peer)
        self.ended = asyncio.Event()

    def finish(self, close: bool) -> None:
        super().finish(close)
        self.ended.set()

    def close(self) -> None:
        super().close()
        self.ended.set()


class ApplicationTransport(httpx.AsyncBaseTransport):
    """Returns each response once it is complete. Cancelling a request disconnects its client."""

    def __init__(self, application: Application, peer: str = "127.0.0.1") -> None:
        self._application = application
        self._peer = peer

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        path, _, query = request.url.raw_path.partition(b"?")
        headers = [(name.lower(), value) for name, value in request.headers.raw]
        parsed = PlainRequest(request.method, path.decode(), query, headers, await request.aread())
        runner = ExchangeRunner(self._application.respond, time.time_ns)
        connection = _Connection(self._peer)
        runner.request(connection, parsed)
        try:
            await connection.ended.wait()
        finally:
            runner.disconnected(connection)
        socket = SimpleNamespace(makefile=lambda _: io.BytesIO(connection.written))
        response = http.client.HTTPResponse(cast("Any", socket), method=request.method)
        response.begin()
        body = httpx.ByteStream(response.read())
        return httpx.Response(response.status, headers=response.getheaders(), stream=body)
