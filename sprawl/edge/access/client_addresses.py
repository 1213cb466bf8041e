"""Classify the address of a connection's peer: a trusted proxy, this host, or any other client."""

import logging
import sys
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Final

from sprawl.security.local_addresses import LocalAddresses

_log: Final = logging.getLogger("sprawl.edge")

_ROUTE_TABLE: Final = Path("/proc/net/route")
_LOOPBACK_NETWORKS: Final = (ip_network("127.0.0.0/8"), ip_network("::1"))
# Replaces the loopback address of a TCP proxy, which would count as local on every node.
_UNKNOWN_CLIENT: Final = "0.0.0.0"  # nothing binds to it

Network = IPv4Network | IPv6Network


class ClientAddresses:
    """Applies the settings ``trustedProxies``, ``tcpProxies`` and ``trustGateway``."""

    def __init__(
        self,
        trusted_proxies: Iterable[str] = (),
        *,
        tcp_proxies: Iterable[str] = (),
        trusts_gateway: bool = False,
    ) -> None:
        self.proxy_networks: Final = [ip_network(text, strict=False) for text in trusted_proxies]
        self._tcp_proxies: Final = [ip_network(text, strict=False) for text in tcp_proxies]
        self._gateways: Final = _read_default_gateways() if trusts_gateway else []
        self._local_addresses: Final = LocalAddresses()
        if trusts_gateway and not self._gateways:
            _log.warning("-trustGateway has no effect, because there is no default IPv4 route")

    def is_trusted_proxy(self, address: str) -> bool:
        """Return whether the node uses the ``X-Forwarded-For`` header of this peer."""
        return _is_within(address, self.proxy_networks)

    def is_own_host(self, address: str, now_ns: int) -> bool:
        """Return whether a socket's peer, which may be a proxy, is this host or a trusted gateway."""
        return self._local_addresses.has(address, now_ns) or _is_within(address, self._gateways)

    def client_address(self, address: str, now_ns: int) -> str:
        """Return a client's address, which is a loopback address only if it counts as local."""
        if _is_within(address, self._tcp_proxies):
            return _UNKNOWN_CLIENT if _is_within(address, _LOOPBACK_NETWORKS) else address
        if self.is_trusted_proxy(address):
            return address
        if _is_within(address, self._gateways):
            return "127.0.0.1"
        return self._local_addresses.client_address(address, now_ns)


def _is_within(address: str, networks: Sequence[Network]) -> bool:
    if not networks:
        return False
    try:
        parsed = ip_address(address.partition("%")[0].removeprefix("::ffff:"))
    except ValueError:
        return False
    return any(parsed in network for network in networks)


def _read_default_gateways() -> list[Network]:
    """Return the gateways of the default IPv4 routes. In a container, that is the container's host."""
    try:
        routes = [line.split() for line in _ROUTE_TABLE.read_text().splitlines()[1:]]
    except OSError:
        return []
    # The kernel prints each address as a hexadecimal number in the host's byte order.
    return [
        IPv4Network(IPv4Address(int(gateway, 16).to_bytes(4, sys.byteorder)))
        for _, _, gateway, _, _, _, _, mask, *_ in routes
        if int(gateway, 16) and not int(mask, 16)
    ]
