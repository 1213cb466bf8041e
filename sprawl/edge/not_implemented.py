"""The handler for endpoints that are reserved but not implemented."""

from starlette.responses import Response

from sprawl.edge.call import Call
from sprawl.errors import NotAvailable


def not_available(call: Call) -> Response:
    """Raise NotAvailable (501), naming the requested method and path."""
    raise NotAvailable(f"{call.method} {call.url_path[:256]} is not available in this version")
