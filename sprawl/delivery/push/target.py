"""Parse webhook URLs and guard against server-side request forgery.

Every address of a host is checked. Non-public addresses (RFC 6890, including IPv4 embedded as in
RFC 6052) are rejected unless the operator allows them.
"""

import re
from collections.abc import Iterable, Sequence
from ipaddress import (
    IPv4Address,
    IPv4Network,
    IPv6Address,
    IPv6Network,
    ip_address,
    ip_network,
)
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct

from sprawl.errors import InvalidRequest

PUBLIC_HOST_PORTS: Final = (443, 8443)
"""Ports permitted for hosts that are not on the allowlist."""

_VISIBLE_ASCII_PATTERN: Final = re.compile(r"[!-~]+", re.ASCII)
_HOST_REGEX: Final = re.compile(r"[a-z0-9_.-]+|[0-9a-f:.]+", re.ASCII)

_NOT_PUBLIC: Final[tuple[tuple[str, IPv4Network | IPv6Network], ...]] = tuple(
    (kind, ip_network(network))
    for kind, networks in {
        "unspecified": ("0.0.0.0/8",),
        "private": ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"),
        "shared by a provider": ("100.64.0.0/10",),
        "loopback": ("127.0.0.0/8", "::1/128"),
        "link-local": ("169.254.0.0/16", "fe80::/10"),
        "cloud platform": ("168.63.129.16/32",),
        "multicast": ("224.0.0.0/4", "ff00::/8"),
        "unique-local": ("fc00::/7",),
        "reserved": (
            *("192.0.0.0/24", "192.0.2.0/24", "192.88.99.0/24", "198.18.0.0/15"),
            *("198.51.100.0/24", "203.0.113.0/24", "240.0.0.0/4"),
            *("2001::/23", "2001:db8::/32", "2002::/16", "3fff::/20"),
        ),
    }.items()
    for network in networks
)
_GLOBAL_V6: Final = IPv6Network("2000::/3")
_NAT64_NETWORK: Final = IPv6Network("64:ff9b::/96")


class Target(Struct, frozen=True):
    """A parsed webhook URL. ``authority`` is the value of the ``Host`` header."""

    is_tls: bool
    host: str
    port: int
    authority: str
    path: str


def read_target(url: str) -> Target:
    """Parse a URL. Raises InvalidRequest unless it is a plain http or https URL."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port
    except ValueError as error:
        raise url_error(f"it is not a valid URL: {error}") from error
    if _VISIBLE_ASCII_PATTERN.fullmatch(url) is None or _HOST_REGEX.fullmatch(host) is None:
        raise url_error("it must be a URL in ASCII, with a host (others in Punycode)")
    if parts.scheme not in {"http", "https"}:
        raise url_error(f"its scheme is {parts.scheme[:16]!r}, not https")
    if "@" in parts.netloc or parts.fragment:
        raise url_error("it has a user, a password or a fragment")
    is_tls = parts.scheme == "https"
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    if port is None:
        port = 443 if is_tls else 80
    return Target(is_tls, host, port, parts.netloc, path)


class AddressGuard:
    """Permits public HTTPS endpoints and anything on the operator's allowlist."""

    def __init__(self, allowed: Iterable[str] = ()) -> None:
        """Parse an allowlist of host names, IP addresses and networks."""
        self._hosts: set[str] = set()
        self._networks: list[IPv4Network | IPv6Network] = []
        for name in allowed:
            try:
                self._networks.append(ip_network(name, strict=False))
            except ValueError:
                self._hosts.add(name.lower())

    def allows_by_name(self, target: Target) -> bool:
        """Return whether the allowlist names the target's host, whatever its addresses are."""
        return target.host in self._hosts

    def check(self, target: Target, addresses: Sequence[str]) -> None:
        """Raise InvalidRequest unless every address of the target is permitted."""
        if self.allows_by_name(target):
            return
        unlisted = [a for a in map(_parse_and_unwrap_nat64, addresses) if not self._is_allowed(a)]
        if not unlisted:
            return
        if not target.is_tls:
            raise url_error("it is not https, and pushAllow does not name its host")
        if target.port not in PUBLIC_HOST_PORTS:
            raise url_error(
                f"its port is {target.port}, not 443 or 8443, and pushAllow does not name its host"
            )
        for address in unlisted:
            if kind := _non_public_category(address):
                raise url_error(f"{target.host[:80]} has an address that is not public ({kind})")

    def _is_allowed(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._networks)


def url_error(why: str) -> InvalidRequest:
    """Build the error for a rejected push URL."""
    return InvalidRequest(f"push url rejected: {why}", code="invalid_member", location="/push/url")


def _parse_and_unwrap_nat64(address: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, unwrapping the IPv4 address inside a NAT64 one."""
    found = ip_address(address)
    return IPv4Address(int(found) & 0xFFFF_FFFF) if found in _NAT64_NETWORK else found


def _non_public_category(address: IPv4Address | IPv6Address) -> str:
    """Return the category of a non-public address, or an empty string if it is public."""
    kind = next((kind for kind, network in _NOT_PUBLIC if address in network), "")
    if not kind and isinstance(address, IPv6Address) and address not in _GLOBAL_V6:
        return "reserved"
    return kind
