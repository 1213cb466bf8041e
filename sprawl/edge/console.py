"""Serve the web console's files.

They contain no cluster data and need no credential. They are not part of the API, so they are not
in the endpoint table. Redirects are relative, to keep a proxy's path prefix.
"""

import asyncio
from typing import Final

from starlette.responses import PlainTextResponse, RedirectResponse, Response

from sprawl.console.assets import load_assets
from sprawl.edge.request.accept import best
from sprawl.edge.transport.exchange import Exchange

_RESPONSE_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    # Revalidate every file, so that an upgrade never mixes old and new modules.
    "Cache-Control": "no-cache",
}


async def console_response(request: Exchange) -> Response | None:
    """Return a console file or a redirect to the console, or None for any other request."""
    if request.method not in ("GET", "HEAD"):
        return None
    path = request.path
    if path == "/console" or (path == "/" and _prefers_html(request)):
        return RedirectResponse("console/", 302, {"Vary": "Accept"})
    if not path.startswith("/console/"):
        return None
    assets = await asyncio.to_thread(load_assets)
    asset = assets.get(path.removeprefix("/console/") or "index.html")
    if asset is None:
        return None
    headers = {**_RESPONSE_HEADERS, "ETag": asset.etag}
    if asset.etag in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(asset.body, headers=headers, media_type=asset.media_type)


def health_port_response(request: Exchange, path: str, http_port: int) -> Response | None:
    """Tell a browser that has opened the health port where the console is, or return None."""
    is_page = path in ("/", "/console", "/console/")
    if request.method not in ("GET", "HEAD") or not (is_page and _prefers_html(request)):
        return None
    # A redirect could be wrong, because a container's ports are often mapped to others.
    text = (
        "This is the health port of a Sprawl node. It serves /health, /ready and /metrics.\n"
        f"The console is at /console/ on the node's HTTP port, {http_port}.\n"
    )
    return PlainTextResponse(text, 404, {"Vary": "Accept"})


def _prefers_html(request: Exchange) -> bool:
    accept = request.headers.get("accept", "")
    return best(accept, ("application/json", "text/html")) == "text/html"
