"""Open TCP connections through an HTTP proxy, with the CONNECT method (RFC 9110, section 9.3.6).

Plain HTTP is tunnelled too. A forwarding proxy could buffer streams, and its own errors would be
indistinguishable from those of the server.
"""

import asyncio
import os
import re
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import unquote_to_bytes

_URL_PATTERN: Final = re.compile(
    r"(?:http://|(?!.*://))(?:(?P<login>.*)@)?(?P<host>[\w.-]+|\[[0-9a-f:.]+\])(?::(?P<port>\d{1,5}))?/?",
    re.ASCII | re.IGNORECASE,
)
_STATUS_PATTERN: Final = re.compile(rb"HTTP/1\.[01] (\d{3})\b")
_RESPONSE_BYTES_MAX: Final = 16 * 1024
_LOOPBACK_PATTERNS: Final = ("localhost", "127.0.0.0/8", "::1")


class ProxyError(OSError):
    """The proxy is unreachable or did not open a tunnel. The message has no password."""


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """The address of a proxy. ``login`` is the percent-encoded ``user:password``, or empty."""

    host: str
    port: int
    login: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"http://{_authority(self.host, self.port)}"

    async def open_tunnel(self, host: str, port: int) -> socket.socket:
        """Return a non-blocking socket that is connected to ``host``. Raise ProxyError."""
        loop = asyncio.get_running_loop()
        with self._translate_errors():
            tunnel = await self._connect()
            try:
                await loop.sock_sendall(tunnel, self._encode_request(host, port))
                response = _ConnectResponse()
                while not response.is_complete:
                    response.feed(await loop.sock_recv(tunnel, _RESPONSE_BYTES_MAX))
            except BaseException:
                tunnel.close()
                raise
        return tunnel

    def open_blocking_tunnel(self, host: str, port: int, timeout_s: float) -> socket.socket:
        """Return a blocking socket that is connected to ``host``. Raise ProxyError."""
        with self._translate_errors():
            tunnel = socket.create_connection((self.host, self.port), timeout_s)
            try:
                tunnel.sendall(self._encode_request(host, port))
                response = _ConnectResponse()
                while not response.is_complete:
                    response.feed(tunnel.recv(_RESPONSE_BYTES_MAX))
            except BaseException:
                tunnel.close()
                raise
        return tunnel

    async def _connect(self) -> socket.socket:
        """Connect to the first of the proxy's addresses that accepts."""
        loop, failure = asyncio.get_running_loop(), OSError("it has no address")
        addresses = await loop.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        for family, kind, protocol, _, address in addresses:
            connection = socket.socket(family, kind, protocol)
            try:
                connection.setblocking(False)
                await loop.sock_connect(connection, address)
            except BaseException as error:
                connection.close()
                if not isinstance(error, OSError):
                    raise
                failure = error
            else:
                return connection
        raise failure

    def _encode_request(self, host: str, port: int) -> bytes:
        authority = _authority(host.encode("idna").decode(), port)
        lines = [f"CONNECT {authority} HTTP/1.1", f"Host: {authority}"]
        if self.login:
            credentials = b64encode(unquote_to_bytes(self.login)).decode()
            lines.append(f"Proxy-Authorization: Basic {credentials}")
        return "\r\n".join([*lines, "", ""]).encode()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except socket.gaierror as error:
            raise ProxyError(f"the host name of the proxy {self} cannot be resolved") from error
        except OSError as error:
            reason = os.strerror(error.errno).lower() if error.errno else str(error)
            raise ProxyError(f"the proxy {self} failed: {reason}") from error


class _ConnectResponse:
    """Reads the response to CONNECT. Nothing follows it, because the client speaks first."""

    def __init__(self) -> None:
        self._data = b""
        self.is_complete = False

    def feed(self, chunk: bytes) -> None:
        """Add received bytes. Raise OSError if they show that there will be no tunnel."""
        if not chunk:
            raise OSError("it closed the connection")
        self._data += chunk
        while b"\r\n\r\n" in self._data:
            head, _, self._data = self._data.partition(b"\r\n\r\n")
            if (match := _STATUS_PATTERN.match(head)) is None:
                raise OSError("its response is not HTTP")
            status = int(match[1])
            if status >= 300:
                advice = "; check its user name and password" if status in {401, 407} else ""
                raise OSError(f"it responded to CONNECT with status {status}{advice}")
            self.is_complete = status >= 200
        if len(self._data) > _RESPONSE_BYTES_MAX:
            raise OSError(f"its response exceeds {_RESPONSE_BYTES_MAX} bytes")


def parse_proxy(url: str) -> HttpProxy:
    """Parse ``[http://][user:password@]host[:port]``. The ValueError does not quote the URL."""
    match = _URL_PATTERN.fullmatch(url.strip())
    if match is None or not 1 <= (port := int(match["port"] or 80)) <= 65_535:
        raise ValueError("is not a URL of the form http://[user:password@]host:port")
    return HttpProxy(match["host"].strip("[]"), port, match["login"] or "")


def environment_proxy(host: str) -> HttpProxy | None:
    """Return the proxy for HTTPS requests to ``host``, from ``HTTPS_PROXY`` and ``NO_PROXY``.

    As in curl, the names in lower case take precedence. Raises ValueError for an invalid URL.
    """
    url = os.getenv("https_proxy") or os.getenv("HTTPS_PROXY")
    excluded = os.getenv("no_proxy") or os.getenv("NO_PROXY", "")
    if not url or not url.strip():
        return None
    patterns = (*_LOOPBACK_PATTERNS, *excluded.lower().replace(",", " ").split())
    if any(_matches_host(pattern, host.lower().removesuffix(".")) for pattern in patterns):
        return None
    try:
        return parse_proxy(url)
    except ValueError as error:
        raise ValueError(f"HTTPS_PROXY {error}; correct it, or add {host} to NO_PROXY") from None


def unused_proxy_hint(option: str, *, is_tls: bool) -> str:
    """Return a suffix for a connection error if ``HTTP_PROXY`` was ignored, or else ``""``."""
    variable = next((name for name in ("HTTP_PROXY", "http_proxy") if os.getenv(name)), None)
    if variable is None or is_tls:
        return ""
    return f"; {variable} is ignored, so to use a proxy set {option}"


def _matches_host(pattern: str, host: str) -> bool:
    """Return whether an entry of ``NO_PROXY`` covers a host: a domain, an address or a network."""
    if pattern == "*":
        return True
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host}".endswith(f".{pattern.strip('.')}")
    try:
        return address in ip_network(pattern.strip("[]"), strict=False)
    except ValueError:
        return False


def _authority(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
