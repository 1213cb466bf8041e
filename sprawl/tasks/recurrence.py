"""The times at which a task is scheduled."""

import time
from datetime import tzinfo
from typing import NamedTuple

from sprawl.client.durations import WholeSeconds, to_whole_seconds
from sprawl.errors import invalid_parameter
from sprawl.limits import DELAY_S_MAX
from sprawl.util.cron import check_cron, cron_occurrence_after, find_timezone


class Recurrence(NamedTuple):
    """A cron expression with its time zone, or else an interval."""

    cron: str = ""
    timezone: str = "UTC"
    every_s: int = 0

    def next_after(self, time_s: int) -> int | None:
        """Return the first occurrence after a Unix time. An interval counts from that time."""
        if self.every_s:
            return time_s + self.every_s
        return cron_occurrence_after(self.cron, self.timezone, time_s)


def parse_recurrence(
    cron: str | None, timezone: str | tzinfo | None, every_s: WholeSeconds | None
) -> Recurrence | None:
    """Check a task's options as a node would, so that a mistake fails the import."""
    if cron is not None:
        if every_s is not None:
            raise invalid_parameter("give either cron or every_s, not both")
        zone = "UTC" if timezone is None else find_timezone(str(timezone))
        check_cron(cron := " ".join(cron.split()), zone, int(time.time()))
        return Recurrence(cron, zone)
    if timezone is not None:
        raise invalid_parameter("the option timezone needs the option cron")
    if every_s is None:
        return None
    if type(seconds := to_whole_seconds(every_s)) is not int or not 0 < seconds <= DELAY_S_MAX:
        raise invalid_parameter(
            f"every_s must be 1 to {DELAY_S_MAX} whole seconds, not {every_s!r}"
        )
    return Recurrence(every_s=seconds)
