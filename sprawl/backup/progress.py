"""Report the progress of a long operation as lines of text."""

from collections.abc import Callable

from sprawl.clock import SECOND_NS, Clock
from sprawl.limits import MIB


class Progress:
    """Write one line when a phase starts, and at most one per second while it runs."""

    def __init__(self, write: Callable[[str], None], clock: Clock) -> None:
        self._write = write
        self._clock = clock
        self._phase = ""
        self._done_bytes = self._total_bytes = self._written_ns = 0

    def start(self, phase: str, total_bytes: int = 0) -> None:
        """Start a phase. ``total_bytes`` may be an estimate."""
        self._phase, self._done_bytes, self._total_bytes = phase, 0, total_bytes
        self._report(phase)

    def advance(self, size_bytes: int) -> None:
        """Count bytes that the current phase has processed."""
        self._done_bytes += size_bytes
        if self._clock.monotonic_ns() - self._written_ns >= SECOND_NS:
            done, total = self._done_bytes, max(self._total_bytes, self._done_bytes, 1)
            self._report(
                f"{self._phase}: {done / MIB:,.1f} of {total / MIB:,.1f} MiB ({done / total:.0%})"
            )

    def _report(self, line: str) -> None:
        self._written_ns = self._clock.monotonic_ns()
        self._write(line)
