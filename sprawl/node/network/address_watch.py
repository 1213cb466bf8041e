"""Notice when the advertised host name no longer leads to the address that peers know.

Members know each other by IP address, and a node announces a new one when it starts.
"""

import asyncio
import socket
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final

INTERVAL_S: Final = 5.0
# One answer may come from a DNS server that lags behind the others.
_CONFIRMATIONS_COUNT: Final = 2


def is_host_name(host: str) -> bool:
    """Return True unless ``host`` is empty or an IP address."""
    try:
        ip_address(host)
    except ValueError:
        return bool(host)
    return False


class AddressWatch:
    """Calls ``restart`` once ``name`` resolves to usable addresses, and ``address`` is not one."""

    def __init__(self, name: str, address: str, restart: Callable[[str], None]) -> None:
        self._name: Final = name
        self._address: Final = address
        self._restart: Final = restart
        self._mismatch_count = 0

    async def check(self) -> None:
        """Resolve the name once. A failed lookup changes nothing."""
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(self._name, None, type=socket.SOCK_DGRAM)
        except OSError, UnicodeError:
            return
        addresses = sorted({str(address[0]) for *_, address in found})
        parsed = [ip_address(address.partition("%")[0]) for address in addresses]
        # The node could not start with such an address.
        is_usable = not any(one.is_unspecified or one.is_multicast for one in parsed)
        # A resolver returns only the AAAA records if its query for A records fails, and vice versa.
        version = ip_address(self._address).version
        has_family = any(one.version == version for one in parsed)
        has_moved = has_family and is_usable and self._address not in addresses
        self._mismatch_count = self._mismatch_count + 1 if has_moved else 0
        if self._mismatch_count >= _CONFIRMATIONS_COUNT:
            self._restart(f"{self._name} has moved from {self._address} to {', '.join(addresses)}")
