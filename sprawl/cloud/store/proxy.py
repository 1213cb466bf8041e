"""Parse the URL of the HTTP proxy through which the object store is reached."""

from dataclasses import dataclass, field
from urllib.parse import unquote, urlsplit

from sprawl.cloud.store.credential_settings import is_url
from sprawl.errors import SettingsError


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy's URL without credentials, and its ``user:password`` if it needs them."""

    url: str
    credentials: str = field(default="", repr=False)


def parse_proxy(text: str) -> Proxy | None:
    """Parse ``[http://][user:password@]host[:port]``, or nothing. Raise SettingsError."""
    if not (text := text.strip()):
        return None
    scheme, _, rest = text.partition("://") if "://" in text else ("http", "", text)
    credentials, _, host = rest.rpartition("@")
    url = f"http://{host.removesuffix('/')}"
    if scheme.lower() != "http" or not is_url(url) or urlsplit(url).path:
        # The value can contain a password.
        raise SettingsError(
            "invalid S3 proxy: expected http://host:port or http://user:password@host:port",
            location="SPRAWL_S3_PROXY",
        )
    return Proxy(url, unquote(credentials))
