"""Detect from the event loop that the Raft thread hangs, without waking that thread."""


class Watchdog:
    """Reports a stall when one iteration of the Raft thread spans two consecutive checks."""

    def __init__(self) -> None:
        self.is_stalled = False
        # Only the Raft thread writes this. It is None while the thread waits for work.
        self._iteration: object | None = None
        self._checked_iteration: object | None = None

    def start_iteration(self) -> None:
        """Record that the Raft thread has started new work."""
        self._iteration = object()

    def end_iteration(self) -> None:
        """Record that the Raft thread has finished its work."""
        self._iteration = None

    def check(self, *, is_late: bool) -> None:
        """Update ``is_stalled``. A late check starts no stall, because the whole process was slow."""
        iteration = self._iteration
        if is_late and not self.is_stalled:
            iteration = None
        self.is_stalled = iteration is not None and iteration is self._checked_iteration
        self._checked_iteration = iteration
