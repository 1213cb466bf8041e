"""State shared by all push subscriptions with the same scheme, host and port.

They share one circuit breaker. Until it closes, they take turns sending one probe at a time in FIFO
order, so a subscription that always fails cannot starve the others.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final

from sprawl.delivery.push.circuit import Circuit
from sprawl.delivery.push.response import PushResult

_log: Final = logging.getLogger("sprawl.delivery")


class Origin:
    """The circuit breaker and probe queue of all webhooks with one scheme, host and port.

    The creator maintains the reference count ``users_count``.
    """

    def __init__(self, name: str, *, now_ns: Callable[[], int], rng: Random) -> None:
        self.name: Final = name
        self.circuit: Final = Circuit(rng)
        self.users_count = 0
        self._now_ns = now_ns
        self._waiters: dict[asyncio.Event, None] = {}
        self._is_probe_in_flight = False

    def wait_s(self, turn: asyncio.Event) -> float | None:
        """Return the seconds until the caller may send a request; 0 if the circuit is closed.

        Otherwise the caller's event ``turn`` joins the probe queue. None means that another sender
        is ahead: wait for the event, then call again.
        """
        if self.circuit.is_closed:
            return 0
        self._waiters.setdefault(turn)
        if self._is_probe_in_flight or next(iter(self._waiters)) is not turn:
            return None
        return self.circuit.wait_s(self._now_ns())

    def leave(self, turn: asyncio.Event) -> None:
        """Remove a waiter from the queue and wake the next one."""
        if turn in self._waiters:
            del self._waiters[turn]
            self._wake_next()

    @contextmanager
    def reserve_request(self) -> Iterator[bool]:
        """Yield whether a request may be sent, reserving the single probe if half-open."""
        if self.circuit.is_closed:
            yield True
        elif self._is_probe_in_flight or self.circuit.wait_s(self._now_ns()) > 0:
            yield False
        else:
            self._is_probe_in_flight = True
            try:
                yield True
            finally:
                self._is_probe_in_flight = False
                self._wake_next()

    def record(self, result: PushResult) -> None:
        """Update the circuit with the result of a push."""
        was_closed = self.circuit.is_closed
        if result.verb == "ack":
            self.circuit.succeed()
            if not was_closed:
                _log.info("push to %s resumed", self.name)
                for turn in self._waiters:
                    turn.set()
            return
        self.circuit.fail(result.cause, self._now_ns(), result.retry_after_s)
        if was_closed and not self.circuit.is_closed:
            _log.warning("push to %s suspended: %s", self.name, result.cause)

    def _wake_next(self) -> None:
        if self._waiters:
            next(iter(self._waiters)).set()
