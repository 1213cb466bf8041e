"""Recognize TLS failures that a retry cannot fix."""

import errno
import os
import re
import socket
import ssl

from sprawl.errors import ConnectionFailed
from sprawl.util.http_proxy import HttpProxy, ProxyError, unused_proxy_hint
from sprawl.util.pem import describe

# OpenSSL's X509_V_ERR codes for a chain that does not lead to a trusted CA.
_UNTRUSTED_VERIFY_CODES = frozenset({2, 7, 18, 19, 20, 21})


def tls_failure(url: str, error: BaseException | None) -> ConnectionFailed | None:
    """Return ``tls_failed`` for a rejected handshake, or None for any other error."""
    if not isinstance(error, ssl.SSLError):
        return None
    reason = getattr(error, "reason", None) or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        detail = f"cannot verify the certificate of {url}: {error.verify_message}"
        if error.verify_code in _UNTRUSTED_VERIFY_CODES:
            detail += "; pass the cluster's CA certificate as ca_file (sprawlctl: --ca-file)"
    elif reason.endswith("CERTIFICATE_REQUIRED"):
        detail = f"{url} requires a client certificate"
    elif "ALERT" in reason and any(
        w in reason for w in ("CERTIFICATE", "UNKNOWN_CA", "DECRYPT_ERROR")
    ):
        detail = f"{url} rejected the client certificate: {describe(error)}"
    elif reason.endswith(("HANDSHAKE_FAILURE", "PROTOCOL_VERSION", "UNSUPPORTED_PROTOCOL")):
        detail = f"TLS handshake with {url} failed: {describe(error)}"
    else:
        return None
    return ConnectionFailed(detail, code="tls_failed")


def connect_failure(url: str, error: OSError, proxy: HttpProxy | None = None) -> ConnectionFailed:
    """Return the exception for a connection that could not be opened."""
    if isinstance(error, ProxyError):
        return ConnectionFailed(f"no connection to {url}: {error}")
    if getattr(error, "reason", None) in {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}:
        return ConnectionFailed(
            f"{url} did not respond with TLS; check the port and the node's -tlsCert setting",
            code="tls_failed",
        )
    return tls_failure(url, error) or ConnectionFailed(
        f"no connection to {url}: {_reason(error)}{proxy_note(url, proxy)}"
    )


def proxy_note(url: str, proxy: HttpProxy | None) -> str:
    """Return a suffix for a connection error that names the proxy, or an ignored proxy variable."""
    if proxy is not None:
        return f" (through the proxy {proxy})"
    return unused_proxy_hint("the proxy option or SPRAWL_PROXY", is_tls=url.startswith("https:"))


def _reason(error: OSError) -> str:
    """Describe a socket error without its number."""
    if isinstance(error, socket.gaierror):
        return "the host name cannot be resolved"
    if not isinstance(error, ssl.SSLError):
        # For a host with several addresses, asyncio reports the error numbers only as text.
        numbers = [error.errno or 0, *map(int, re.findall(r"\[Errno (\d+)\]", str(error)))]
        if number := errno.ECONNREFUSED if errno.ECONNREFUSED in numbers else max(numbers):
            return os.strerror(number).lower()
    return str(error) or "the node closed it"
