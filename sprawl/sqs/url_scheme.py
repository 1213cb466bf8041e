"""Choose the scheme of queue URLs on a node without a certificate.

Some SDKs send their requests, and so their token, to a queue's URL. A TCP load balancer that terminates
TLS leaves no trace in a request. A client with a token therefore gets ``http`` only if it is known to use
plain HTTP already. The headers need not be trusted, because they affect only their own response.
"""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Final

_HTTPS_BY_PROXY_HEADER: Final = {
    b"x-forwarded-proto": re.compile(rb"\bhttps\b", re.IGNORECASE),
    b"forwarded": re.compile(rb'\bproto="?https\b', re.IGNORECASE),
}
_HOST: Final = re.compile(r"\[?(.*?)[.\]]?(?::([0-9]{1,5}))?", re.DOTALL)
# A container's published port has another address than its socket.
_LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "::1")
_HTTP_PORT: Final = 80


def is_proxied_https(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether a proxy reports that it has received the request over TLS.

    A report of plain HTTP proves nothing, because that proxy can be behind a load balancer.
    """
    return any(
        name in _HTTPS_BY_PROXY_HEADER and _HTTPS_BY_PROXY_HEADER[name].search(value)
        for name, value in headers
    )


def is_plain_host(host: str, local: tuple[str, int], plain_hosts: Sequence[str]) -> bool:
    """Return whether a ``Host`` names the node's socket ``local``, or is in ``-sqsPlainHosts``."""
    match = _HOST.fullmatch(host.lower())
    assert match is not None
    name, port = match[1], int(match[2] or _HTTP_PORT)
    is_direct = port == local[1] and name in (local[0].removeprefix("::ffff:"), *_LOOPBACK_NAMES)
    return is_direct or any(fnmatchcase(name, one.lower().removesuffix(".")) for one in plain_hosts)
