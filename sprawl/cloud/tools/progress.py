"""Report the progress of a long operation as lines of text."""

import threading
from collections.abc import Callable
from typing import Final

from sprawl.limits import MIB
from sprawl.system.clock import SECOND_NS, Clock, SystemClock


class Progress:
    """Writes one line when a phase starts, and at most one per second while it runs.

    It writes nothing in the first ``delay_s`` seconds. Any thread may call ``advance``.
    """

    def __init__(self, write: Callable[[str], None], clock: Clock, *, delay_s: int = 0) -> None:
        self._write = write
        self._clock = clock
        self._lock = threading.Lock()
        self._silent_until_ns = clock.monotonic_ns() + delay_s * SECOND_NS
        self._phase = self._unit = ""
        self._done = self._total = self._written_ns = 0

    def start(self, phase: str, total: int = 0, unit: str = "") -> None:
        """Start a phase that counts bytes, or ``unit``. ``total`` is an estimate, or 0 if unknown."""
        self._phase, self._done, self._total, self._unit = phase, 0, total, unit
        self._report(phase)

    def advance(self, amount: int) -> None:
        """Count what the current phase has processed."""
        with self._lock:
            self._done += amount
            if self._clock.monotonic_ns() - self._written_ns >= SECOND_NS:
                self._report(f"{self._phase}: {self._describe_amounts()}")

    def _describe_amounts(self) -> str:
        amounts = self._done, max(self._total, self._done)
        done, total = (f"{one:,}" if self._unit else f"{one / MIB:,.1f}" for one in amounts)
        unit = self._unit or "MiB"
        if not self._total:
            return f"{done} {unit}"
        return f"{done} of {total} {unit} ({amounts[0] / amounts[1]:.0%})"

    def _report(self, line: str) -> None:
        self._written_ns = self._clock.monotonic_ns()
        if self._written_ns >= self._silent_until_ns:
            self._write(line)


NO_PROGRESS: Final = Progress(lambda _: None, SystemClock())
