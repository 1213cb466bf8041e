"""The bearer token, TLS files and proxy that a client uses to connect."""

import os
import re
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from sprawl.client.token_source import Token, TokenSource, clean_token
from sprawl.errors import InvalidRequest, invalid_parameter
from sprawl.util.http_proxy import parse_proxy
from sprawl.util.pem import PemError
from sprawl.util.text import clean_path, clean_value
from sprawl.util.tls import client_context

FilePath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class Credentials:
    """Validated connection options. An empty string means that the option is not set."""

    token: str = field(default="", repr=False)
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    token_source: TokenSource | None = None
    """Provides the token instead of ``token``."""
    proxy: str = field(default="", repr=False)
    """The URL of an HTTP proxy, which may contain a password."""

    def to_options(self) -> dict[str, Any]:
        """Return the arguments of ``Client`` that produce these credentials."""
        return {
            "token": self.token if self.token_source is None else self.token_source.origin,
            "ca_file": self.ca_file,
            "cert_file": self.cert_file,
            "key_file": self.key_file,
            **({"proxy": self.proxy} if self.proxy else {}),
        }

    def tls_context(self) -> ssl.SSLContext:
        """Build a context that verifies the node. Raise ``InvalidRequest`` for an unusable file."""
        try:
            return client_context(self.ca_file, self.cert_file, self.key_file)
        except PemError as error:
            raise invalid_parameter(str(error)) from None

    def reject_downgrade(self, urls: Sequence[str]) -> None:
        """Raise ``InvalidRequest`` if TLS is configured but a URL would expose the token."""
        plain = [url for url in urls if not url.lower().startswith("https://")]
        has_token = self.token or self.token_source is not None
        if has_token and plain and (self.ca_file or self.cert_file or len(plain) < len(urls)):
            raise invalid_parameter(
                f"the token would be sent unencrypted to {plain[0]} although TLS is configured; "
                "use https:// for every node, or sprawls:// in Celery"
            )


_DEFAULT_CREDENTIALS: ContextVar[Credentials] = ContextVar("default_credentials")


@contextmanager
def default_credentials(credentials: Credentials) -> Iterator[None]:
    """Apply ``credentials`` to every client that is created in this context without its own."""
    previous = _DEFAULT_CREDENTIALS.set(credentials)
    try:
        yield
    finally:
        _DEFAULT_CREDENTIALS.reset(previous)


def resolve_credentials(
    token: Token | None = None,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
    proxy: str | None = None,
) -> Credentials:
    """Validate connection options, or return the context's default if none is given."""
    if not (token or ca_file or cert_file or key_file or proxy):
        return _DEFAULT_CREDENTIALS.get(Credentials())
    source = None
    if isinstance(token, os.PathLike) or callable(token):
        source, token = TokenSource(token), ""
    elif not isinstance(token, str | None):
        raise TypeError(f"token must be str, a Path or a function, not {type(token).__name__}")
    if key_file and not cert_file:
        raise invalid_parameter("a client key file requires a client certificate file")
    ca, cert, key = (clean_path(os.fspath(path or "")) for path in (ca_file, cert_file, key_file))
    if proxy_url := clean_value(proxy or ""):
        try:
            parse_proxy(proxy_url)
        except ValueError as error:
            raise invalid_parameter(f"the proxy {error}") from None
    return Credentials(clean_token(token or ""), ca, cert, key, source, proxy_url)


class _DefaultUrl(str):
    """Distinguishes the default from the same URL passed by the application."""

    __slots__ = ()


DEFAULT_URL: Final[str] = _DefaultUrl("http://localhost:8080")
_LOCAL_URL_REGEX: Final = re.compile(r"(?:http://)?(?:localhost|127\.0\.0\.1):8080/?")


def reject_ignored_url(urls: object) -> None:
    """Raise InvalidRequest if a client uses the default URL although ``SPRAWL_URL`` names another."""
    named = clean_value(os.getenv("SPRAWL_URL", ""))
    if urls is DEFAULT_URL and named and not _LOCAL_URL_REGEX.fullmatch(named):
        raise InvalidRequest(
            f"Client() would connect to {DEFAULT_URL}, but SPRAWL_URL names another address; "
            "use Client.from_env(), or pass a URL",
            code="invalid_parameter",
        )


def options_from_env() -> dict[str, Any]:
    """Return the arguments of ``Client`` that the environment sets. Empty variables are ignored."""
    names = {
        "urls": "SPRAWL_URL",
        "token": "SPRAWL_TOKEN",
        "ca_file": "SPRAWL_CA_FILE",
        "cert_file": "SPRAWL_CERT_FILE",
        "key_file": "SPRAWL_KEY_FILE",
        "proxy": "SPRAWL_PROXY",
    }
    values = {option: clean_value(os.getenv(variable, "")) for option, variable in names.items()}
    options: dict[str, Any] = {option: value for option, value in values.items() if value}
    if token_file := clean_path(os.getenv("SPRAWL_TOKEN_FILE", "")):
        if "token" in options:
            raise invalid_parameter("set either SPRAWL_TOKEN or SPRAWL_TOKEN_FILE, not both")
        options["token"] = Path(token_file)
    return options
