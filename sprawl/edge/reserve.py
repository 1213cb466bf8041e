"""Connections above the bounds, kept for a moment: a probe is told that a full node lives.

In: connections that ``ConnectionCaps`` did not admit. Out: one answer each, the status to
``GET /status`` and ``REFUSAL`` to all else. Invariants: at most ``RESERVE_CONNECTIONS_MAX``, each for
``RESERVE_TIMEOUT_S`` at most; the newest always gets a place; nothing that they send reaches the
engine. Source: ADR 0047.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final

from sprawl.edge.caps import REFUSAL
from sprawl.edge.heads import DateCache, head
from sprawl.limits import HEAD_BYTES_MAX, RESERVE_CONNECTIONS_MAX, RESERVE_TIMEOUT_S

_PROBE: Final = b"GET /status HTTP/1."
_HEAD_END: Final = b"\r\n\r\n"


class Reserve:
    """That of one port; ``status()`` gives the body of the answer to a probe."""

    def __init__(self, status: Callable[[], bytes], now_ns: Callable[[], int]) -> None:
        self._status: Final = status
        self._now_ns: Final = now_ns
        self._dates: Final = DateCache()
        # With their addresses, the oldest first.
        self._guests: Final[dict[_Guest, str]] = {}

    def take(self, transport: asyncio.Transport) -> None:
        """Takes over a connection of which nothing was read; at the bound the oldest of the address that has most is refused for it."""
        if len(self._guests) >= RESERVE_CONNECTIONS_MAX:
            # Clients that come again and again push out each other, and not a probe from elsewhere.
            counts = Counter(self._guests.values())
            max(self._guests, key=lambda guest: counts[self._guests[guest]]).end()
        guest = _Guest(transport, self._answer, lambda gone: self._guests.pop(gone, None))
        self._guests[guest] = (transport.get_extra_info("peername") or ("",))[0]
        transport.set_protocol(guest)

    def clear(self) -> None:
        """Refuses all that are there."""
        for guest in tuple(self._guests):
            guest.end()

    def _answer(self) -> bytes:
        body = self._status()
        headers = (
            (b"Content-Length", b"%d" % len(body)),
            (b"Content-Type", b"application/json"),
            (b"Connection", b"close"),
        )
        return head(200, headers, self._dates.at(self._now_ns())) + body


class _Guest(asyncio.Protocol):
    """One connection of the reserve; it calls ``leave`` when it needs its place no more."""

    def __init__(
        self,
        transport: asyncio.Transport,
        answer: Callable[[], bytes],
        leave: Callable[["_Guest"], object],
    ) -> None:
        self._transport: Final = transport
        self._answer: Final = answer
        self._leave: Final = leave
        self._received: Final = bytearray()
        self._timer: Final = asyncio.get_running_loop().call_later(RESERVE_TIMEOUT_S, self.end)

    def data_received(self, data: bytes) -> None:
        """Answers as soon as it is known what is asked."""
        received = self._received
        received += data[: HEAD_BYTES_MAX - len(received)]
        if not _PROBE.startswith(received[: len(_PROBE)]):
            self._say(REFUSAL)
        elif _HEAD_END in received:
            self._say(self._answer())
        elif len(received) == HEAD_BYTES_MAX:
            self._say(REFUSAL)

    def eof_received(self) -> None:
        """It has not asked, and will not."""
        self._say(REFUSAL)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 # gone either way
        """Its place is free."""
        self._timer.cancel()
        self._leave(self)

    def end(self) -> None:
        """Frees its place now: it is refused, or loses what it has not taken of its answer."""
        self._leave(self)
        if self._transport.is_closing():
            self._transport.abort()
        else:
            self._say(REFUSAL)

    def _say(self, answer: bytes) -> None:
        self._transport.write(answer)
        self._transport.close()
