"""Log each recurring problem once."""

from collections.abc import Callable


class Problems:
    """The current error of each subject, such as a topic or a group."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self.log = log
        self.errors: dict[str, str] = {}
        self._warnings: set[str] = set()

    def update(self, subject: str, error: str | None) -> None:
        """Set or clear a subject's error, and log the change."""
        if error is None:
            if self.errors.pop(subject, None):
                self.log(f"{subject}: recovered")
        elif self.errors.get(subject) != error:
            self.errors[subject] = error
            self.log(f"error: {subject}: {error}")

    def warn(self, text: str) -> None:
        """Log a warning, unless it has been logged before."""
        if text not in self._warnings:
            self._warnings.add(text)
            self.log(f"warning: {text}")
