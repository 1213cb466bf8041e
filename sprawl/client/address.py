"""Parse node URLs."""

import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from urllib.parse import urlsplit

from sprawl.client._tls_files import TlsFiles
from sprawl.client.credentials import Credentials, resolve_credentials
from sprawl.client.token_source import TokenSource
from sprawl.errors import InvalidRequest
from sprawl.util.http_proxy import HttpProxy, environment_proxy, parse_proxy


@dataclass(frozen=True, slots=True)
class Address:
    """The location of one node.

    Attributes:
        url: The URL without a trailing slash.
        host: Host name or IP address.
        port: TCP port.
        prefix: Path prepended to every route, such as ``/name`` behind a proxy.
        tls: The initial TLS context for ``https``, otherwise None.
        token: Bearer token sent with every request, or empty.
        server_name: Name to verify the certificate against, if it is not ``host``.
        token_source: Provides a renewable token instead of ``token``.
        proxy: The HTTP proxy through which to connect, or None.
        configured_proxy: The URL of the proxy for every host, or empty to follow the environment.
        tls_files: Provides a newer context than ``tls`` after a certificate is renewed.
    """

    url: str
    host: str
    port: int
    prefix: str
    tls: ssl.SSLContext | None
    token: str = field(default="", repr=False)
    server_name: str | None = None
    token_source: TokenSource | None = field(default=None, repr=False)
    proxy: HttpProxy | None = None
    configured_proxy: str = field(default="", repr=False)
    tls_files: TlsFiles | None = field(default=None, repr=False)

    def at(self, host: str, port: int) -> Address:
        """Return the address of another node, with the same scheme and credentials."""
        is_tls = self.tls is not None
        proxy = _select_proxy(self.configured_proxy, host, is_tls=is_tls)
        other = replace(self, host=host, port=port, proxy=proxy)
        return replace(other, url=f"{'https' if is_tls else 'http'}://{other.authority}")

    def current_tls(self) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection, or None for ``http``."""
        return self.tls if self.tls_files is None else self.tls_files.current_context()

    @property
    def authority(self) -> str:
        """The value of the ``Host`` header."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse(url: str, credentials: Credentials | None = None) -> Address:
    """Parse a URL, assuming ``http`` if it has no scheme. Raise ``InvalidRequest`` if invalid."""
    text = url.strip()
    if "://" not in text:
        text = f"http://{text}"
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError as error:
        raise InvalidRequest(
            f'invalid node URL "{url}": {error}', code="invalid_parameter"
        ) from error
    if parts.scheme not in {"http", "https"} or not parts.hostname or parts.query or parts.fragment:
        raise InvalidRequest(
            f'invalid node URL "{url}": expected http://host:port or https://host:port',
            code="invalid_parameter",
        )
    credentials = credentials or resolve_credentials()
    credentials.reject_downgrade([text])
    tls_files = TlsFiles(credentials) if parts.scheme == "https" else None
    tls = None if tls_files is None else tls_files.current_context()
    path = parts.path.rstrip("/")
    default = 443 if tls else 80
    return Address(
        url=text.rstrip("/"),
        host=parts.hostname,
        port=default if port is None else port,
        prefix=path,
        tls=tls,
        tls_files=tls_files,
        token=credentials.token,
        token_source=credentials.token_source,
        proxy=_select_proxy(credentials.proxy, parts.hostname, is_tls=tls is not None),
        configured_proxy=credentials.proxy,
    )


def _select_proxy(configured: str, host: str, *, is_tls: bool) -> HttpProxy | None:
    if configured:
        return parse_proxy(configured)
    try:
        return environment_proxy(host) if is_tls else None
    except ValueError as error:
        raise InvalidRequest(str(error), code="invalid_parameter") from None


def parse_all(
    urls: str | Iterable[str], credentials: Credentials | None = None
) -> tuple[Address, ...]:
    """Parse one or more URLs or comma-separated lists, dropping duplicates."""
    texts = [urls] if isinstance(urls, str) else list(urls)
    names = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    if not names:
        raise InvalidRequest("at least one node URL is required", code="invalid_parameter")
    credentials = credentials or resolve_credentials()
    addresses = {address.url: address for address in (parse(name, credentials) for name in names)}
    credentials.reject_downgrade(list(addresses))
    return tuple(addresses.values())
