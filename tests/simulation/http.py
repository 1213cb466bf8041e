"""An HTTP/1.1 transport for httpx on simulated sockets, several times cheaper than httpcore."""

import socket
from typing import Any, Final

import httpx

_READ_BYTES: Final = 1 << 30


class Transport(httpx.BaseTransport):
    """Keeps one idle connection per port."""

    def __init__(self, **_: Any) -> None:
        self._idle: Final[dict[int | None, Any]] = {}

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        url, timeout_s = request.url, request.extensions.get("timeout", {}).get("read")
        connection = self._idle.pop(url.port, None)
        if connection is not None and connection.is_readable:
            # The server has closed it.
            connection.close()
            connection = None
        try:
            connection = connection or socket.create_connection((url.host, url.port))
        except OSError as error:
            raise httpx.ConnectError(str(error)) from error
        connection.settimeout(timeout_s)
        connection.sendall(encode_request(request))
        try:
            response = Parser(connection).read_response(has_body=request.method != "HEAD")
        except (TimeoutError, EOFError) as error:
            connection.close()
            kind = httpx.ReadTimeout if isinstance(error, TimeoutError) else httpx.ReadError
            raise kind(str(error)) from error
        if response.headers.get("connection") == "close":
            connection.close()
        else:
            self._idle[url.port] = connection
        return response

    def close(self) -> None:
        while self._idle:
            self._idle.popitem()[1].close()


def encode_request(request: httpx.Request) -> bytes:
    lines = [b"%s %s HTTP/1.1" % (request.method.encode(), request.url.raw_path)]
    lines += map(b": ".join, request.headers.raw)
    return b"\r\n".join([*lines, b"", request.read()])


class Parser:
    """Reads one response from a connection."""

    def __init__(self, connection: Any) -> None:
        self._connection: Final = connection
        self._buffer = b""

    def read_response(self, *, has_body: bool = True) -> httpx.Response:
        status_line, *lines = self._read_until(b"\r\n\r\n").split(b"\r\n")
        headers = [(name.lower(), value.strip()) for name, _, value in map(_split, lines)]
        fields, body = dict(headers), b""
        if has_body and fields.get(b"transfer-encoding") == b"chunked":
            while size := int(self._read_until(b"\r\n"), 16):
                body += self._read(size + 2)[:-2]
            self._read_until(b"\r\n")
        elif has_body:
            body = self._read(int(fields.get(b"content-length", 0)))
        return httpx.Response(
            int(status_line[9:12]), headers=headers, stream=httpx.ByteStream(body)
        )

    def _read_until(self, separator: bytes) -> bytes:
        while separator not in self._buffer:
            self._receive()
        data, _, self._buffer = self._buffer.partition(separator)
        return data

    def _read(self, size: int) -> bytes:
        while len(self._buffer) < size:
            self._receive()
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data

    def _receive(self) -> None:
        if not (data := self._connection.recv(_READ_BYTES)):
            raise EOFError("the server closed the connection")
        self._buffer += data


def _split(line: bytes) -> tuple[bytes, bytes, bytes]:
    return line.partition(b":")
