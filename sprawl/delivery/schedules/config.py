"""A schedule's definition and progress. Times are whole seconds since the Unix epoch."""

from typing import Literal

from msgspec import Struct

MissedPolicy = Literal["latest", "all", "skip"]
"""Which of the occurrences that are too late to publish anyway: the latest, all or none."""

ValueField = Literal["payload", "json", "base64"]
"""The request field that had the message's value."""


class ScheduleConfig(Struct, frozen=True, omit_defaults=True):
    """The message to publish and its times. Exactly one of ``cron`` and ``every_s`` is set."""

    topic: str
    value: bytes = b""
    value_field: ValueField = "payload"
    key: str | None = None
    headers: dict[str, str] = {}
    cron: str = ""
    timezone: str = "UTC"
    every_s: int = 0
    missed: MissedPolicy = "latest"

    def has_same_times(self, other: ScheduleConfig) -> bool:
        """Return True if both have the same cron expression and time zone, or the same interval."""
        times = self.cron, self.timezone, self.every_s
        return times == (other.cron, other.timezone, other.every_s)


class ScheduleProgress(Struct, frozen=True):
    """The next occurrence to publish, if any, the last one published, and the totals so far."""

    next_s: int | None
    last_s: int | None = None
    published: int = 0
    skipped: int = 0
