"""An HTTP/1.1 connection that the calling thread uses directly, one request at a time."""

import os
import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Final

import httptools

from sprawl.client import bounds, forking
from sprawl.client.address import Address
from sprawl.client.http import Response
from sprawl.client.tls_errors import connect_failure
from sprawl.errors import BadAnswer, ConnectionFailed, Timeout

_HealthCheck = Callable[[float], bool] | None

_READ_BYTES: Final = 16 * 1024
# A connection that was used this recently is not checked, which saves a system call.
_RECENT_S: Final = 0.002


class _ResponseParser:
    """Parses one response. The methods are callbacks of httptools."""

    def __init__(self) -> None:
        self.headers: Final[dict[bytes, bytes]] = {}
        self.body: Final = bytearray()
        self.status = 0
        self.is_keep_alive = False
        # Built-in methods are cheaper to call than Python ones.
        self.on_header, self.on_body = self.headers.__setitem__, self.body.extend
        self.parser = httptools.HttpResponseParser(self)

    def on_message_complete(self) -> None:
        if (status := self.parser.get_status_code()) >= 200:
            self.status, self.is_keep_alive = status, self.parser.should_keep_alive()
        else:
            self.headers.clear()  # An interim response precedes the final one.


@lru_cache(maxsize=64)
def _header_name(name: bytes) -> str:
    return name.decode("latin-1").lower()


def _open_socket(address: Address, timeout_s: float) -> socket.socket:
    if address.proxy is not None:
        return address.proxy.open_blocking_tunnel(address.host, address.port, timeout_s)
    return socket.create_connection((address.host, address.port), timeout_s)


class BlockingConnection:
    """A connection to ``address``. Creating one connects, or raises ``ConnectionFailed``."""

    def __init__(self, address: Address, timeout_s: float) -> None:
        self.address: Final = address
        self._idle_since_s = time.monotonic()
        self._response = _ResponseParser()
        try:
            with forking.delay_fork():  # Name resolution is not fork-safe.
                self._socket = _open_socket(address, min(timeout_s, bounds.CONNECT_TIMEOUT_S))
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (context := address.current_tls()) is not None:
                name = address.server_name or address.host
                self._socket = context.wrap_socket(self._socket, server_hostname=name)
        except OSError as error:
            raise connect_failure(address.url, error, address.proxy) from error
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)

    @property
    def is_reusable(self) -> bool:
        """Whether the connection is open, and the node has not closed it or is about to."""
        idle_s = time.monotonic() - self._idle_since_s
        return self._socket.fileno() >= 0 and (
            idle_s < _RECENT_S or (idle_s < bounds.IDLE_S_MAX and not self._poll.poll(0))
        )

    def exchange(
        self, request: bytes, timeout_s: float, is_unresponsive: _HealthCheck = None
    ) -> Response:
        """Send an encoded request and return the response. Any failure closes the connection.

        While the node is silent, ``is_unresponsive`` is called periodically with the remaining time.
        If it returns True, the request fails.
        """
        try:
            return self._exchange(request, timeout_s, is_unresponsive)
        except BaseException as error:
            self.close()
            url = self.address.url
            if isinstance(error, TimeoutError):
                raise Timeout(f"no response from {url} within {timeout_s:g} s") from error
            if isinstance(error, OSError):
                detail = f"connection to {url} lost: {error}"
                raise ConnectionFailed(detail, code="connection_lost") from error
            if isinstance(error, httptools.HttpParserError | httptools.HttpParserUpgrade):
                raise BadAnswer(f"{url} sent an invalid HTTP response: {error}") from error
            raise

    def _exchange(self, request: bytes, timeout_s: float, check: _HealthCheck) -> Response:
        deadline_s = time.monotonic() + timeout_s
        # The send buffer is empty, so the poll that precedes a send with a timeout is not needed.
        sent_count = os.write(self._socket.fileno(), request) if self.address.tls is None else 0
        while sent_count < len(request):
            sent_count += self._transfer(
                self._socket.send, memoryview(request)[sent_count:], deadline_s, check
            )
        response, bytes_count = self._response, 0
        response.status = 0
        response.headers.clear()
        response.body.clear()
        while True:
            if not (data := self._transfer(self._socket.recv, _READ_BYTES, deadline_s, check)):
                raise ConnectionError("the node closed it")
            bytes_count += len(data)
            if bytes_count > bounds.ANSWER_BYTES_MAX:
                raise BadAnswer(
                    f"response from {self.address.url} exceeds {bounds.ANSWER_BYTES_MAX} bytes"
                )
            response.parser.feed_data(data)
            if response.status:
                break
        self._idle_since_s = time.monotonic()
        if not response.is_keep_alive:
            self.close()
        headers = {
            _header_name(name): value.decode("latin-1") for name, value in response.headers.items()
        }
        return Response(response.status, headers, bytes(response.body))

    def _transfer[A, T](
        self,
        operation: Callable[[A], T],
        argument: A,
        deadline_s: float,
        is_unresponsive: _HealthCheck,
    ) -> T:
        """Call ``send`` or ``recv``, with health checks while it blocks."""
        while True:
            timeout_s = max(min(deadline_s - time.monotonic(), bounds.HEALTH_INTERVAL_S), 0.001)
            if self._socket.gettimeout() != timeout_s:
                self._socket.settimeout(timeout_s)
            try:
                return operation(argument)
            except TimeoutError:
                if (left_s := deadline_s - time.monotonic()) <= 0:
                    raise
            if is_unresponsive is not None and is_unresponsive(left_s):
                raise ConnectionError("the node did not respond to a health check")

    def interrupt(self) -> None:
        """Make an ``exchange`` in another thread fail."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close this process's descriptor. A parent process can keep using its own."""
        self._socket.close()
