"""Compute the times at which a schedule occurs, in seconds since the Unix epoch. No I/O or clocks."""

from typing import Final

from msgspec.structs import replace

from sprawl.delivery.schedules.config import ScheduleConfig, ScheduleProgress
from sprawl.limits import SCHEDULE_LATE_S_MAX
from sprawl.util.cron import cron_occurrence_after

# Missed occurrences that one call of ``skip_missed`` computes.
_SKIP_STEPS_MAX: Final = 100


def occurrence_after(config: ScheduleConfig, time_s: int) -> int | None:
    """Return the first occurrence after ``time_s``, or None. An interval counts from that time."""
    if config.every_s:
        return time_s + config.every_s
    return cron_occurrence_after(config.cron, config.timezone, time_s)


def skip_missed(config: ScheduleConfig, progress: ScheduleProgress, now_s: int) -> ScheduleProgress:
    """Advance past missed occurrences that must not be published. Repeat until nothing changes."""
    next_s, skipped = progress.next_s, progress.skipped
    if config.missed == "all" or next_s is None:
        return progress
    cutoff_s = now_s - SCHEDULE_LATE_S_MAX
    if config.every_s:
        count = max(0, (cutoff_s - next_s) // config.every_s)
        next_s, skipped = next_s + count * config.every_s, skipped + count
    for _ in range(_SKIP_STEPS_MAX):
        if next_s is None or next_s >= cutoff_s:
            break
        following_s = occurrence_after(config, next_s)
        if config.missed == "latest" and (following_s is None or following_s > now_s):
            break
        next_s, skipped = following_s, skipped + 1
    return ScheduleProgress(next_s, progress.last_s, progress.published, skipped)


def resumed_progress(
    config: ScheduleConfig, progress: ScheduleProgress, now_s: int
) -> ScheduleProgress:
    """Advance past every occurrence up to ``now_s``, without counting it. An interval keeps its phase."""
    if (next_s := progress.next_s) is None or next_s > now_s:
        return progress
    last_due_s = now_s - (now_s - next_s) % config.every_s if config.every_s else now_s
    return replace(progress, next_s=occurrence_after(config, last_due_s))
