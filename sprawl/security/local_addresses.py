"""Detect whether a peer address belongs to this host.

This relies on the kernel dropping external packets that have a local source address.
"""

import socket
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address
from typing import Final

from sprawl.system.clock import SECOND_NS

_STALE_NS: Final = 5 * SECOND_NS


def own_addresses() -> frozenset[str]:
    """Return all interface addresses, or an empty set if a sandbox denies access to them."""
    import psutil

    families = {socket.AF_INET, socket.AF_INET6}
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:
        return frozenset()
    return frozenset(
        entry.address.partition("%")[0]
        for entries in interfaces.values()
        for entry in entries
        if entry.family in families
    )


class LocalAddresses:
    """A cache of this host's addresses, refreshed on a miss at most every five seconds."""

    def __init__(self, addresses: Callable[[], frozenset[str]] = own_addresses) -> None:
        self._read_addresses = addresses
        self._addresses: frozenset[str] = frozenset()
        self._read_ns: int | None = None

    def client_address(self, address: str, now_ns: int) -> str:
        """Return a loopback address for a client on this host, else ``address`` unchanged.

        A forwarded request carries this address to a node that does not know this host's interfaces.
        """
        if address.startswith("127.") or address == "::1" or not self.has(address, now_ns):
            return address
        return "127.0.0.1"

    def has(self, address: str, now_ns: int) -> bool:
        """Return True if the IP address is local. A disconnected peer's empty address is not."""
        if not address:
            return False
        if address == "127.0.0.1" or address in self._addresses:
            return True
        parsed = ip_address(address.partition("%")[0])
        if isinstance(parsed, IPv6Address) and parsed.ipv4_mapped:
            parsed = parsed.ipv4_mapped
        plain = str(parsed)
        if plain in self._addresses or parsed.is_loopback:
            return True
        if self._read_ns is None or now_ns - self._read_ns >= _STALE_NS:
            self._addresses = self._read_addresses()
            self._read_ns = now_ns
        return plain in self._addresses
