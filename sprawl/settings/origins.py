"""Normalize web origins to the form in which browsers send them (RFC 6454)."""

import re
from ipaddress import IPv6Address
from typing import Final

_ORIGIN: Final = re.compile(r"([a-z][a-z0-9+.-]*)://([\w.-]+|\[[0-9a-f:]+\])(?::([0-9]{1,5}))?/?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


def normalize_origin(text: str) -> str:
    """Return ``*`` or ``scheme://host[:port]``. Raise ValueError for anything else."""
    if text == "*":
        return text
    match = _ORIGIN.fullmatch(text.lower())
    if match is None or int(match[3] or 0) > 65_535:
        raise ValueError(
            "is not * or a list of origins such as https://app.example.com; "
            "each needs a scheme and cannot have a path or a wildcard"
        )
    scheme, host, port = match.groups()
    host = f"[{IPv6Address(host[1:-1])}]" if host[0] == "[" else host.encode("idna").decode()
    if port is None or int(port) == _DEFAULT_PORTS.get(scheme):
        return f"{scheme}://{host}"
    return f"{scheme}://{host}:{int(port)}"
