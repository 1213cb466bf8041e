"""Reject cross-origin requests, and restrict destructive operations to the node's own host.

The origin check (RFC 6454, Fetch metadata) applies to mutating requests and WebSocket handshakes.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import urlsplit

from sprawl.errors import NotAllowed, error_for
from sprawl.security.rights import require_local_host

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})
_PROXY_HEADERS: Final = (
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "via",
)


def is_allowed_origin(origin: str | None, allowed: Sequence[str]) -> bool:
    """Return whether the ``corsOrigins`` setting ``allowed`` covers an ``Origin`` header."""
    return origin is not None and (origin in allowed or "*" in allowed)


def check_origin(headers: Mapping[str, str], allowed: Sequence[str] = ()) -> None:
    """Raise NotAllowed (``foreign_origin``) for a page of another origin that is not ``allowed``."""
    if allowed and is_allowed_origin(headers.get("origin"), allowed):
        return
    if headers.get("sec-fetch-site", "").strip().lower() == "cross-site":
        raise error_for("foreign_origin", "cross-site requests may not modify this node")
    origin = headers.get("origin")
    if origin is None:
        return
    host = headers.get("host", "").strip().lower()
    if _authority(origin) != host or not host:
        raise error_for(
            "foreign_origin",
            f"origin {origin[:256]!r} does not match the request's host {host[:256]!r}",
        )


def check_local(peer: str, headers: Mapping[str, str]) -> None:
    """Raise NotAllowed unless the request came directly from the host of the node it was sent to.

    That node reports all of its own addresses as loopback (``LocalAddresses.client_address``), so the
    check gives the same result after the request is forwarded to a leader.
    """
    # A page does not act for the host that its browser runs on, even if CORS allows its origin.
    check_origin(headers)
    for header in _PROXY_HEADERS:
        if header in headers:
            raise NotAllowed(
                f"this operation is not allowed through a proxy (found header {header}); "
                "send it directly to a node from that node's host"
            )
    require_local_host(peer)
    name = _hostname(headers.get("host", ""))
    # DNS rebinding needs a host name, so any IP address is safe.
    if name != "localhost" and not _is_ip_address(name):
        raise NotAllowed(
            f"host name {name[:256]!r} is not allowed for this operation; "
            "use localhost or the node's IP address"
        )


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _authority(origin: str) -> str:
    """Return an origin's ``host:port`` in Host header form, or an empty string if invalid."""
    try:
        parts = urlsplit(origin.strip().lower())
        port = parts.port
    except ValueError:
        return ""
    if parts.scheme not in ("http", "https") or parts.hostname is None:
        return ""
    name = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    default = {"http": 80, "https": 443}[parts.scheme]
    return name if port in (None, default) else f"{name}:{port}"


def _hostname(host: str) -> str:
    try:
        return urlsplit(f"//{host.strip().lower()}").hostname or ""
    except ValueError:
        return ""
