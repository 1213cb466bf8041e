"""Send authenticated requests to individual nodes, by pod IP address."""

import functools
import ssl
from collections.abc import Mapping
from typing import Final

import aiohttp
from cryptography import x509

from sprawl.operator.credentials import dns_names
from sprawl.operator.kube import Kube
from sprawl.operator.model import Cluster, Json, ReconcileError
from sprawl.util.tls import client_context

_READ_TIMEOUT_S: Final = 10
# Longer than a leadership transfer may take.
_WRITE_TIMEOUT_S: Final = 30


class NodeError(ReconcileError):
    """A request failed. ``code`` is the node's error code, or "" if it did not respond."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__("RequestRejected" if code else "NodeUnreachable", message)
        self.code: Final = code


@functools.lru_cache(maxsize=256)
def _client_tls_context(ca: bytes) -> ssl.SSLContext:
    return client_context(ca_pem=ca.decode("ascii", "ignore"))


def tls_options(files: Mapping[str, bytes]) -> Json:
    """Return the aiohttp options that verify a node, given the data of the node Secret.

    Certificates do not list pod addresses, so the first name of the certificate is expected.
    """
    if "server-tls.crt" not in files:
        return {}
    name = dns_names(x509.load_pem_x509_certificate(files["server-tls.crt"]))[0]
    return {
        "ssl": _client_tls_context(files.get("server-ca.crt", b"")),
        "server_hostname": name.replace("*", "node"),
    }


def origin(address: str, port: int, *, has_tls: bool) -> str:
    """Return the URL of an IP address and port."""
    host = f"[{address}]" if ":" in address else address
    return f"{'https' if has_tls else 'http'}://{host}:{port}"


class NodeApi:
    """The HTTP API of one cluster's nodes."""

    def __init__(self, http: aiohttp.ClientSession, cluster: Cluster, options: Json) -> None:
        self._http: Final = http
        self._cluster: Final = cluster
        self._options: Final = options

    @classmethod
    async def load(cls, kube: Kube, http: aiohttp.ClientSession, cluster: Cluster) -> NodeApi:
        """Read the cluster's current credentials."""
        token = (await kube.secret(cluster.operator_secret)).get("token", b"").decode()
        options = tls_options(await kube.secret(cluster.node_secret))
        return cls(http, cluster, options | {"headers": {"Authorization": f"Bearer {token}"}})

    async def request(self, address: str, method: str, path: str, body: Json | None = None) -> Json:
        """Return the response body. Raises NodeError unless the request succeeds."""
        if self._cluster.has_authentication:
            return await self._send(address, "http", method, path, body)
        if method not in ("POST", "DELETE"):
            try:
                return await self._send(address, "http", method, path, body)
            except NodeError as error:
                # A topic's update is host-only if it removes stored messages.
                if (method, error.code) != ("PUT", "forbidden") or "/v1/topics/" not in path:
                    raise
        return await self._send(address, "admin", method, path, body)

    async def _send(
        self, address: str, port_name: str, method: str, path: str, body: Json | None
    ) -> Json:
        cluster = self._cluster
        url = origin(address, cluster.spec["ports"][port_name], has_tls=cluster.has_tls) + path
        timeout = aiohttp.ClientTimeout(_READ_TIMEOUT_S if method == "GET" else _WRITE_TIMEOUT_S)
        try:
            async with self._http.request(
                method, url, json=body, timeout=timeout, allow_redirects=False, **self._options
            ) as response:
                result: Json = await response.json(content_type=None) or {}
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
            raise NodeError(f"{method} {url} failed: {str(cause) or 'timeout'}") from error
        if response.status >= 300:
            detail = result.get("detail", response.reason)
            raise NodeError(f"{method} {path}: {detail}", result.get("code", str(response.status)))
        return result
