"""Decide which clients a node serves while it lacks authentication or TLS."""

import socket
from typing import Final

from sprawl.settings.table import Settings

# No public DNS record can exist under these names. Kubernetes resolves "svc".
_PRIVATE_DOMAINS: Final = (
    "localhost",
    "localdomain",
    "local",
    "internal",
    "home.arpa",
    "home",
    "lan",
    "corp",
    "test",
    "svc",
)


def authenticates_clients(settings: Settings) -> bool:
    """Return True if clients need a token or a certificate."""
    return bool(settings.auth_file or settings.tls_client_ca)


def host_only_reason(settings: Settings, *, is_http: bool = True) -> str:
    """Return why the ports on ``http_addr`` reject other hosts, or "" if they serve them."""
    if settings.is_given("http_addr"):
        return ""
    if not authenticates_clients(settings):
        missing, remedy = "authentication", "-authFile"
    elif not settings.tls_cert and not (is_http and settings.trusted_proxies):
        missing, remedy = "TLS", "-tlsCert"
    else:
        return ""
    return (
        f"this node has no {missing} ({remedy}), so it serves only its own host; to serve other "
        f"hosts without {missing}, start it with -httpAddr=0.0.0.0"
    )


def allowed_hosts(settings: Settings) -> tuple[str, ...]:
    """Return the patterns that a request's ``Host`` must match, or () if it is not checked."""
    if settings.auth_file:
        return ()
    own = (socket.gethostname(), settings.http_addr, settings.bind_addr, settings.advertise_addr)
    names = (*settings.http_hosts, *own, *(f"*.{domain}" for domain in _PRIVATE_DOMAINS))
    return tuple(name.removesuffix(".") for name in names if name)
