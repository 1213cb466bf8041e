"""Limit the share of the event loop that TLS handshakes use.

The limit is CPU time rather than a count, because the cost of a handshake varies tenfold with the
key type. Client addresses take turns, so one client's reconnect storm does not lock out the others.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from sprawl.limits import TLS_HANDSHAKE_BURST_MS, TLS_HANDSHAKE_CPU_PERCENT_MAX

Step = Callable[[], None]

_SHARE: Final = TLS_HANDSHAKE_CPU_PERCENT_MAX / 100
_BURST_S: Final = TLS_HANDSHAKE_BURST_MS / 1000


class HandshakeQueue:
    """Runs handshake steps as a token bucket of CPU time allows."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, cpu_time_s: Callable[[], float] = time.thread_time
    ) -> None:
        self._loop: Final = loop
        self._cpu_time_s: Final = cpu_time_s
        self._steps: Final[OrderedDict[str, OrderedDict[Step, None]]] = OrderedDict()
        self._budget_s = _BURST_S
        self._refilled_at_s = loop.time()
        self._is_scheduled = False

    def add(self, address: str, step: Step, *, is_started: bool) -> None:
        """Queue a step. A started handshake goes before the address's new ones."""
        steps = self._steps.setdefault(address, OrderedDict())
        steps[step] = None
        steps.move_to_end(step, last=not is_started)
        self._schedule()

    def discard(self, address: str, step: Step) -> None:
        """Remove a step if it is queued."""
        if (steps := self._steps.get(address)) is not None:
            steps.pop(step, None)
            if not steps:
                del self._steps[address]

    def _schedule(self) -> None:
        if self._steps and not self._is_scheduled:
            self._is_scheduled = True
            # The loop's timers have a resolution of one millisecond.
            delay_s = 0 if self._budget_s > 0 else 0.001 - self._budget_s / _SHARE
            self._loop.call_later(delay_s, self._run)

    def _run(self) -> None:
        now_s = self._loop.time()
        self._budget_s = min(_BURST_S, self._budget_s + (now_s - self._refilled_at_s) * _SHARE)
        self._refilled_at_s = now_s
        try:
            while self._steps and self._budget_s > 0:
                address = next(iter(self._steps))
                step = next(iter(self._steps[address]))
                self._steps.move_to_end(address)
                self.discard(address, step)
                started_s = self._cpu_time_s()
                step()
                self._budget_s -= self._cpu_time_s() - started_s
        finally:
            self._is_scheduled = False
            self._schedule()
