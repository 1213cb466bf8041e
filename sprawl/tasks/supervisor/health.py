"""The HTTP endpoints for liveness and readiness probes."""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Final

from sprawl.tasks.supervisor.loading import StartError

_REQUEST_TIMEOUT_S: Final = 5.0
_REQUEST_BYTES_MAX: Final = 8192


async def serve_health(host: str, port: int, is_ready: Callable[[], bool]) -> asyncio.Server:
    """Start to serve ``/healthz`` and ``/ready``."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.LimitOverrunError):
            head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _REQUEST_TIMEOUT_S)
            path = head.partition(b" ")[2].partition(b" ")[0].partition(b"?")[0]
            readiness = HTTPStatus.OK if is_ready() else HTTPStatus.SERVICE_UNAVAILABLE
            status = {b"/healthz": HTTPStatus.OK, b"/ready": readiness}.get(
                path, HTTPStatus.NOT_FOUND
            )
            fields = "Content-Length: 0\r\nConnection: close\r\n"
            writer.write(f"HTTP/1.1 {status} {status.phrase}\r\n{fields}\r\n".encode())

    try:
        return await asyncio.start_server(respond, host, port, limit=_REQUEST_BYTES_MAX)
    except OSError as error:
        raise StartError(
            f"cannot listen on {host}:{port} for --health: {error.strerror}"
        ) from error
