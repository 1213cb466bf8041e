"""Let pages of the configured origins use the API (the Fetch standard's CORS protocol).

Cookies and other ambient credentials are never allowed. A page sends a bearer token or a ticket.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from starlette.responses import Response

from sprawl._native import CorsFilter
from sprawl.edge.access.origin import is_allowed_origin
from sprawl.edge.request.problems import error_response
from sprawl.edge.transport.exchange import Exchange
from sprawl.edge.transport.layer import Layer
from sprawl.errors import error_for

_PREFLIGHT_HEADERS: Final = {
    "Access-Control-Allow-Methods": "GET, HEAD, POST, PUT, PATCH, DELETE",
    # The wildcard does not cover Authorization.
    "Access-Control-Allow-Headers": "Authorization, *",
    "Access-Control-Max-Age": "600",
}


def preflight_response(request: Exchange, origins: Sequence[str]) -> Response | None:
    """Respond to an OPTIONS request if it is a preflight, identically for all paths."""
    headers = request.headers
    if not (origins and "origin" in headers and "access-control-request-method" in headers):
        return None
    if is_allowed_origin(origin := headers["origin"], origins):
        return Response(status_code=204, headers=_PREFLIGHT_HEADERS)
    error = error_for("foreign_origin", f"origin {origin[:256]!r} is not listed in -corsOrigins")
    return error_response(error, "problem", instance=request.path[:1024], request_id="")


class CorsConnection(Layer):
    """Adds CORS headers to responses."""

    def __init__(self, factory: Callable[[], asyncio.Protocol], origins: Sequence[str]) -> None:
        super().__init__(factory)
        self._filter: Final = CorsFilter(origins)
        self._has_sent_eof = False

    def data_received(self, data: bytes) -> None:
        """Record each request's origin, then serve the requests."""
        if not self._has_sent_eof:
            self._filter.observe(data)
        self._protocol.data_received(data)

    def write(self, data: bytes) -> None:
        """Send response bytes."""
        self._transport.write(self._filter.rewrite(bytes(data)))

    def write_eof(self) -> None:
        """End the output. Further requests get no response, so their origins are not recorded."""
        self._has_sent_eof = True
        self._transport.write_eof()
