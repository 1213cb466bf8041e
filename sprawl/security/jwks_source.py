"""Fetch a JWKS document from a URL, from a file or through OpenID Connect discovery."""

import asyncio
import json
import time
from concurrent.futures import Future
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from ipaddress import ip_address
from pathlib import Path
from threading import Thread
from typing import IO, Any, Final
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, HTTPSHandler, ProxyHandler, Request, build_opener

from sprawl.limits import MIB
from sprawl.util.tls import client_context

DOCUMENT_BYTES_MAX: Final = MIB
TIMEOUT_S: Final = 5.0


def check_url(url: str) -> None:
    """Raise ValueError unless keys fetched from ``url`` are safe from tampering in transit."""
    parts = urlsplit(url)
    if parts.username is not None:
        raise ValueError("the URL must not contain a user name or password")
    if not parts.hostname or parts.scheme not in {"https", "http"}:
        raise ValueError(f"{url!r} is not an https:// URL")
    if parts.scheme == "http" and not _is_loopback(url):
        raise ValueError(f"{url!r} must use https://; http:// is allowed only on loopback")


async def fetch_jwks(issuer: str, location: str) -> bytes:
    """Read the key set at ``location``, or discover it if that is empty.

    Raises OSError or ValueError. The work runs on a daemon thread so that a stalled name lookup or
    issuer cannot delay shutdown.
    """
    result = Future[bytes]()
    result.set_running_or_notify_cancel()

    def work() -> None:
        try:
            result.set_result(read_document(location or _discover_jwks_url(issuer)))
        except Exception as error:  # noqa: BLE001 # raised again in the waiting task
            result.set_exception(error)

    Thread(target=work, name="sprawl-jwks", daemon=True).start()
    return await asyncio.wrap_future(result)


def read_document(location: str) -> bytes:
    """Read a URL or file, blocking. Raises OSError or ValueError."""
    if "://" in location:
        data = _download(location)
    else:
        with Path(location).open("rb") as file:
            data = file.read(DOCUMENT_BYTES_MAX + 1)
    if len(data) > DOCUMENT_BYTES_MAX:
        raise ValueError(f"{location} exceeds {DOCUMENT_BYTES_MAX} bytes")
    return data


def _discover_jwks_url(issuer: str) -> str:
    url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
    data = read_document(url)
    try:
        document = json.loads(data)
        named, location = document["issuer"], str(document["jwks_uri"])
    except ValueError, LookupError, TypeError, RecursionError:
        raise ValueError(f"{url} is not a JSON object with issuer and jwks_uri") from None
    if named != issuer:
        raise ValueError(f"{url} names the issuer {named!r}; -jwtIssuer must match it exactly")
    check_url(location)
    return location


class _CheckedRedirects(HTTPRedirectHandler):
    def redirect_request(
        self, req: Request, fp: IO[bytes], *arguments: Any, **options: Any
    ) -> Request | None:
        # urllib would read the body without a limit, and leak the socket if the check fails.
        fp.close()
        request = super().redirect_request(req, fp, *arguments, **options)
        if request is not None:
            check_url(request.full_url)
        return request


class _VerifiedHttps(HTTPSHandler):
    def https_open(self, req: Request) -> HTTPResponse:
        # A new context for each request picks up a changed SSL_CERT_FILE.
        return self.do_open(HTTPSConnection, req, context=client_context())


def _download(url: str) -> bytes:
    check_url(url)
    proxies = ProxyHandler({} if _is_loopback(url) else None)
    opener = build_opener(_CheckedRedirects, _VerifiedHttps, proxies)
    opener.addheaders = [("User-Agent", "sprawl")]
    deadline_s, data = time.monotonic() + 2 * TIMEOUT_S, bytearray()
    try:
        with opener.open(url, timeout=TIMEOUT_S) as response:
            while len(data) <= DOCUMENT_BYTES_MAX and (chunk := response.read1(65_536)):
                data += chunk
                if time.monotonic() > deadline_s:
                    raise TimeoutError("timed out")
    except HTTPError as error:
        error.close()
        raise OSError(f"{url} responded with status {error.code}") from error
    except (OSError, HTTPException) as error:
        raise OSError(f"{url}: {getattr(error, 'reason', error)}") from error
    return bytes(data)


def _is_loopback(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
