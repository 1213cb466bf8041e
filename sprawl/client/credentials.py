"""The bearer token and TLS files that a client uses to connect."""

import os
import re
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from sprawl.errors import InvalidRequest
from sprawl.pem import PemError
from sprawl.text import clean_path, clean_value
from sprawl.tls import client_context

FilePath = str | os.PathLike[str]


@dataclass(frozen=True, slots=True)
class Credentials:
    """Validated connection options. An empty string means that the option is not set."""

    token: str = field(default="", repr=False)
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""

    def tls_context(self) -> ssl.SSLContext:
        """Build a context that verifies the node. Raise ``InvalidRequest`` for an unusable file."""
        try:
            return client_context(self.ca_file, self.cert_file, self.key_file)
        except PemError as error:
            raise _invalid(str(error)) from None

    def reject_downgrade(self, urls: Sequence[str]) -> None:
        """Raise ``InvalidRequest`` if TLS is configured but a URL would expose the token."""
        plain = [url for url in urls if not url.lower().startswith("https://")]
        if self.token and plain and (self.ca_file or self.cert_file or len(plain) < len(urls)):
            raise _invalid(
                f"the token would be sent unencrypted to {plain[0]} although TLS is configured; "
                "use https:// for every node"
            )


_DEFAULT: ContextVar[Credentials] = ContextVar("default_credentials")


@contextmanager
def default_credentials(credentials: Credentials) -> Iterator[None]:
    """Apply ``credentials`` to every client that is created in this context without its own."""
    previous = _DEFAULT.set(credentials)
    try:
        yield
    finally:
        _DEFAULT.reset(previous)


def resolve_credentials(
    token: str | None = None,
    ca_file: FilePath | None = None,
    cert_file: FilePath | None = None,
    key_file: FilePath | None = None,
) -> Credentials:
    """Validate connection options, or return the context's default if none is given."""
    if not (token or ca_file or cert_file or key_file):
        return _DEFAULT.get(Credentials())
    if not isinstance(token, str | None):
        raise TypeError(f"token must be str, not {type(token).__name__}")
    token = re.sub(r"(?i)^bearer +", "", clean_value(token or ""))
    if not re.fullmatch(r"[!-~]*", token):
        raise _invalid("invalid token: expected one word of printable ASCII characters")
    if key_file and not cert_file:
        raise _invalid("a client key file requires a client certificate file")
    paths = (clean_path(os.fspath(path or "")) for path in (ca_file, cert_file, key_file))
    return Credentials(token, *paths)


def _invalid(detail: str) -> InvalidRequest:
    return InvalidRequest(detail, code="invalid_parameter")
