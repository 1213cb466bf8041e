"""Connection pools and retry rules for the object store and for credential endpoints."""

from base64 import b64encode
from contextlib import suppress
from queue import LifoQueue
from typing import Any, Final

import urllib3
from urllib3.connection import HTTPConnection

from sprawl.cloud.store.proxy import Proxy
from sprawl.errors import StoreUnreachable
from sprawl.security.service_trust import service_context
from sprawl.util.pem import PemError

# 409 reports a concurrent operation, and 499 a request that a gateway cancelled.
_TRANSIENT_CLIENT_ERRORS: Final = frozenset({408, 409, 429, 499})
# Not Implemented, HTTP Version Not Supported and Insufficient Storage. Every other 5xx is
# transient, including the nonstandard ones of gateways and CDNs, such as 520.
_PERMANENT_SERVER_ERRORS: Final = frozenset({501, 505, 507})
_TRANSIENT_CODES: Final = frozenset(
    {
        # Concurrent operations on the key or the bucket.
        "ConditionalRequestConflict",
        "OperationAborted",
        # The request was interrupted or corrupted in transit.
        "BadDigest",
        "IncompleteBody",
        "RequestTimeout",
        "XAmzContentChecksumMismatch",
        "XAmzContentSHA256Mismatch",
        # The DNS record of a new bucket has not propagated yet.
        "TemporaryRedirect",
        "InternalError",
        "SlowDown",
        # STS reports these with status 400.
        "IDPCommunicationError",
        "Throttling",
    }
)


def is_transient(status: int, code: str = "") -> bool:
    """Return whether to retry a response with this HTTP status and S3 error code, if any."""
    if code in _TRANSIENT_CODES:
        return True
    if status == 409 and code:
        # Other conflicts, such as BucketAlreadyExists, are permanent.
        return False
    if status >= 500:
        return status not in _PERMANENT_SERVER_ERRORS
    return status in _TRANSIENT_CLIENT_ERRORS


class _IdleConnections(LifoQueue[HTTPConnection | None]):
    """Closes the idle connections that the server has closed, whenever a request ends.

    urllib3 checks only the connection that it reuses, so the others would stay in CLOSE_WAIT.
    """

    def _put(self, item: HTTPConnection | None) -> None:
        # The caller holds the queue's lock. An exception would cost the pool a connection.
        for connection in filter(None, self.queue):
            with suppress(OSError):
                if not (connection.is_closed or connection.is_connected):
                    connection.close()
        super()._put(item)


class _HttpPool(urllib3.HTTPConnectionPool):
    QueueCls: type[LifoQueue[Any]] = _IdleConnections


class _HttpsPool(urllib3.HTTPSConnectionPool):
    QueueCls: type[LifoQueue[Any]] = _IdleConnections


class VerifiedPool(urllib3.PoolManager):
    """A pool whose HTTPS connections use the current ``service_context``."""

    def __init__(self, proxy: Proxy | None = None, **options: Any) -> None:
        if proxy:
            login = {
                "Proxy-Authorization": f"Basic {b64encode(proxy.credentials.encode()).decode()}"
            }
            # A ProxyManager cannot work without a proxy, so it only provides the pools' options.
            manager = urllib3.ProxyManager(
                proxy.url, proxy_headers=login if proxy.credentials else None
            )
            self.proxy, self.proxy_config = manager.proxy, manager.proxy_config
            options |= manager.connection_pool_kw
        super().__init__(**options)
        self.pool_classes_by_scheme = {"http": _HttpPool, "https": _HttpsPool}

    def connection_from_context(
        self, request_context: dict[str, Any]
    ) -> urllib3.HTTPConnectionPool:
        """Return the connections to a host. Raises StoreUnreachable if the CA file is unusable."""
        if request_context["scheme"] == "https":
            try:
                request_context["ssl_context"] = service_context()
            except PemError as error:
                raise StoreUnreachable(str(error)) from None
        elif self.proxy:
            # Plain HTTP is sent to the proxy itself, whereas HTTPS pools open a tunnel.
            request_context.update(host=self.proxy.host, port=self.proxy.port)
        return super().connection_from_context(request_context)
