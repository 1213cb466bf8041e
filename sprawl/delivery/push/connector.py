"""Resolve, validate and connect to webhook endpoints.

A name is resolved once per connection and the checked addresses are used, which prevents DNS
rebinding. A proxy is given those addresses too, and resolves only the names on the allowlist. A
connection is reused for at most ``PUSH_CONNECTION_S``.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from sprawl.delivery.push.connection import Connection, Response, connect
from sprawl.delivery.push.request import check_headers
from sprawl.delivery.push.secret import read_secrets
from sprawl.delivery.push.target import AddressGuard, Target, read_target, url_error
from sprawl.delivery.state.config import PushConfig
from sprawl.errors import ConnectionFailed, Timeout
from sprawl.limits import PUSH_CONNECT_TIMEOUT_S, PUSH_CONNECTION_S
from sprawl.security.service_trust import service_context
from sprawl.system.descriptors import has_spare_descriptor
from sprawl.util.http_proxy import HttpProxy, environment_proxy, parse_proxy, unused_proxy_hint
from sprawl.util.pem import PemError

# A server may send this status when it closes an idle connection.
_REQUEST_TIMEOUT: Final = 408

Resolve = Callable[[str, int], Awaitable[Sequence[str]]]
"""Resolves a host and port to IP addresses. Raises OSError."""


async def resolve(host: str, port: int) -> Sequence[str]:
    """Resolve a host with the system resolver."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [str(address[0]) for *_, address in found]


class Connector:
    """Opens connections to permitted webhook targets and loads their signing secrets."""

    def __init__(
        self,
        allowed: Sequence[str] = (),
        secrets_dir: str = "",
        *,
        proxy_url: str = "",
        resolve: Resolve = resolve,
    ) -> None:
        self._address_guard = AddressGuard(allowed)
        self._secrets_dir = secrets_dir
        self._proxy = parse_proxy(proxy_url) if proxy_url else None
        self._resolve = resolve

    async def check(self, push: PushConfig) -> None:
        """Raise InvalidRequest unless the headers, secret and URL are all usable."""
        check_headers(push.headers)
        self.secrets(push)
        target = read_target(push.url)
        await self._resolve_and_check(target, self._select_proxy(target))

    def secrets(self, push: PushConfig) -> tuple[bytes, ...]:
        """Load the configured signing secrets, if any. Raises InvalidRequest."""
        return read_secrets(self._secrets_dir, push.secret_ref) if push.secret_ref else ()

    async def connect(self, target: Target) -> Connection:
        """Check a target and connect to it. Raises InvalidRequest or ConnectionFailed."""
        proxy = self._select_proxy(target)
        addresses = await self._resolve_and_check(target, proxy)
        try:
            # Loading hundreds of certificates would block the event loop.
            tls = await asyncio.to_thread(service_context) if target.is_tls else None
        except PemError as error:
            raise ConnectionFailed(str(error)) from error
        if not has_spare_descriptor():
            raise ConnectionFailed("the node has too many open files; raise its ulimit -n")
        return await connect(target, addresses, tls, PUSH_CONNECT_TIMEOUT_S, proxy)

    def _select_proxy(self, target: Target) -> HttpProxy | None:
        if self._proxy is not None or not target.is_tls:
            return self._proxy
        try:
            return environment_proxy(target.host)
        except ValueError as error:
            raise url_error(f"the node's {error}") from None

    async def _resolve_and_check(self, target: Target, proxy: HttpProxy | None) -> Sequence[str]:
        """Resolve a target and verify that all of its addresses are permitted."""
        if proxy is not None and self._address_guard.allows_by_name(target):
            return [target.host]
        try:
            async with asyncio.timeout(PUSH_CONNECT_TIMEOUT_S):
                addresses = await self._resolve(target.host, target.port)
        except OSError as error:
            why = error.strerror or f"no response within {PUSH_CONNECT_TIMEOUT_S:g} s"
            hint = (
                unused_proxy_hint("-pushProxy", is_tls=target.is_tls)
                if proxy is None
                else "; to let the proxy resolve it, add it to -pushAllow"
            )
            raise url_error(f"{target.host[:80]} has no address: {why}{hint}") from error
        self._address_guard.check(target, addresses)
        return addresses


class ReusableConnection:
    """A connection to one endpoint that is opened on demand and reused."""

    def __init__(self, connector: Connector, target: Target) -> None:
        self._connector = connector
        self._target = target
        self._connection: Connection | None = None

    def close(self) -> None:
        """Close the connection if it is open."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def post(self, request: bytes, timeout_s: float) -> Response:
        """Send a request, reconnecting if a reused connection has closed.

        Raises SprawlError, whose ``outcome`` says whether the endpoint may have received it.
        """
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        is_sent = False
        try:
            while True:
                connection = self._reusable_connection()
                is_new = connection is None
                if connection is None:
                    async with asyncio.timeout_at(deadline_s):
                        connection = self._connection = await self._connector.connect(self._target)
                is_sent = True
                try:
                    response = await connection.post(request, deadline_s)
                except ConnectionFailed:
                    if is_new:
                        raise
                else:
                    if is_new or response.status != _REQUEST_TIMEOUT:
                        return response
                # The server has just closed the idle connection.
                self.close()
        except TimeoutError as error:
            self.close()
            if is_sent:
                raise Timeout(f"no response within {timeout_s:g} s") from error
            raise ConnectionFailed(f"no connection within {timeout_s:g} s") from error
        except BaseException:
            self.close()
            raise

    def _reusable_connection(self) -> Connection | None:
        """Return the connection if it is reusable; otherwise close it and return None."""
        now_s = asyncio.get_running_loop().time()
        kept = self._connection
        if kept is not None and kept.is_usable and now_s - kept.opened_s < PUSH_CONNECTION_S:
            return kept
        self.close()
        return None
