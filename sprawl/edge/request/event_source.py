"""Keep a browser's ``EventSource`` on a job's output. An error status would close it permanently."""

from collections.abc import Iterable
from typing import Final

from starlette.responses import Response

from sprawl.edge.request.paths import unescape_colons

MEDIA_TYPE: Final = "text/event-stream"
HEADERS: Final = {"Cache-Control": "no-store"}
RETRY_FIELD: Final = b"retry: 1000\n\n"

_ACCEPT: Final = (b"accept", MEDIA_TYPE.encode())


def follows_output(path: str, headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return True if a request asks for a job's output as an ``EventSource`` does."""
    path = unescape_colons(path)
    return path.startswith("/v1/messages/") and path.endswith(":output") and _ACCEPT in headers


def empty_stream() -> Response:
    """Return a response after which the browser reconnects."""
    return Response(RETRY_FIELD, 200, HEADERS, MEDIA_TYPE)
