"""An HTTP connection that adds almost nothing to a request's latency."""

import socket
import time
from collections.abc import Mapping
from typing import Final

import httptools
import orjson

from bench.api_node import TIMEOUT_S


class Connection:
    """Sends one request at a time. ``body`` is that of the last response."""

    def __init__(self, port: int, headers: Mapping[str, str]) -> None:
        self._port: Final = port
        self._headers: Final = {"Host": f"127.0.0.1:{port}", **headers}
        self._socket: socket.socket | None = None
        self._has_head = self._is_complete = False
        self.body = b""

    def encode(self, request_line: str, document: object, headers: Mapping[str, str]) -> bytes:
        """Return the bytes of a request, and open the connection if it is closed."""
        if self._socket is None:
            self._socket = socket.create_connection(("127.0.0.1", self._port), TIMEOUT_S)
        body = b"" if document is None else orjson.dumps(document)
        fields = self._headers | dict(headers) | {"Content-Length": str(len(body))}
        lines = [f"{request_line} HTTP/1.1", *(f"{name}: {one}" for name, one in fields.items())]
        return "\r\n".join([*lines, "", ""]).encode() + body

    def send(self, request: bytes, *, until: bytes | None = None) -> float:
        """Return the latency of a request that must succeed. ``until`` ends an endless response."""
        assert self._socket is not None, "encode opens it"
        parser, started_s = httptools.HttpResponseParser(self), time.perf_counter()
        self.body, self._has_head, self._is_complete = b"", False, False
        self._socket.sendall(request)
        while not (
            self._is_complete or (until is not None and self._has_head and until in self.body)
        ):
            if not (data := self._socket.recv(1 << 16)):
                raise ConnectionResetError("the node closed the connection")
            parser.feed_data(data)
        latency_s = time.perf_counter() - started_s
        if not self._is_complete:
            self.close()
        assert parser.get_status_code() < 300, self.body
        return latency_s

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def on_headers_complete(self) -> None:
        self._has_head = True

    def on_body(self, data: bytes) -> None:
        self.body += data

    def on_message_complete(self) -> None:
        self._is_complete = True
