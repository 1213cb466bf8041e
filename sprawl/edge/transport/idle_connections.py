"""Choose an idle connection to close when a port has reached a connection limit."""

import time
from collections.abc import Iterable
from typing import Final, Protocol


class Evictable(Protocol):
    """A client connection of any protocol."""

    @property
    def client_address(self) -> str:
        """The address that the connection counts against."""

    @property
    def idle_s(self) -> float:
        """Seconds since its last input, or a negative value if it cannot be evicted now."""

    def abort(self) -> None:
        """Close immediately."""


class IdleConnections:
    """Evicts connections that have been idle for ``idle_s_min``, those of the busiest address first.

    Connections are not tracked while they work. They are scanned only at a limit, and at most every
    tenth of ``idle_s_min``.
    """

    def __init__(self, idle_s_min: float) -> None:
        self._idle_s_min: Final = idle_s_min
        self._sources: Final[list[Iterable[Evictable]]] = []
        # The busiest address comes first, and each address's longest idle connection last.
        self._candidates: dict[str, list[Evictable]] = {}
        self._scan_at_s = 0.0

    def add_source(self, connections: Iterable[Evictable]) -> None:
        """Include a listener's live collection of open connections in future scans."""
        self._sources.append(connections)

    def evict(self, address: str | None = None) -> bool:
        """Close one connection of ``address``, or of any address. Return False if none is idle."""
        if (now_s := time.monotonic()) >= self._scan_at_s:
            self._scan_at_s = now_s + self._idle_s_min / 10
            self._scan()
        while self._candidates:
            source = next(iter(self._candidates)) if address is None else address
            if (connections := self._candidates.get(source)) is None:
                break
            connection = connections.pop()
            if not connections:
                del self._candidates[source]
            if connection.idle_s >= self._idle_s_min:
                connection.abort()
                return True
        return False

    def _scan(self) -> None:
        by_address: dict[str, list[Evictable]] = {}
        for connections in self._sources:
            for connection in connections:
                if connection.idle_s >= self._idle_s_min:
                    by_address.setdefault(connection.client_address, []).append(connection)
        for idle in by_address.values():
            idle.sort(key=lambda connection: connection.idle_s)
        self._candidates = dict(sorted(by_address.items(), key=lambda item: -len(item[1])))
