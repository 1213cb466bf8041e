"""A ``sprawl.system.clock.Clock`` for tests."""


class ManualClock:
    """A clock that the caller advances explicitly."""

    def __init__(self, now_ns: int = 0) -> None:
        self._now_ns = now_ns
        self._elapsed_ns = 0

    def now_ns(self) -> int:
        """Return the simulated wall-clock time."""
        return self._now_ns

    def monotonic_ns(self) -> int:
        """Return the simulated monotonic time."""
        return self._elapsed_ns

    def slept_ns(self) -> int:
        """Return 0, because suspend is not simulated."""
        return 0

    def advance(self, elapsed_ns: int) -> None:
        """Advance both the wall clock and the monotonic clock."""
        assert elapsed_ns >= 0, "elapsed_ns must not be negative"
        self._now_ns += elapsed_ns
        self._elapsed_ns += elapsed_ns

    def step(self, step_ns: int) -> None:
        """Step only the wall clock, forward or backward, as NTP or an administrator would."""
        self._now_ns += step_ns
