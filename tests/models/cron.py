"""A cron daemon that wakes every minute, and the clock changes of all time zones."""

from bisect import bisect_left
from datetime import datetime, timedelta
from importlib.resources import files
from zoneinfo import ZoneInfo

MINUTE = timedelta(minutes=1)
DAY_S = 86_400


def occurrences(zone, times_s, matches, *, is_fixed):
    """Yield the minutes in ``times_s`` at which a job runs. ``matches`` takes a local time."""
    latest = _local(zone, times_s[0]) - MINUTE
    for time_s in times_s:
        local = _local(zone, time_s)
        # A job with a fixed time runs for each minute that the clock has passed for the first time.
        passed = [local - back * MINUTE for back in range((local - latest) // MINUTE)]
        latest = max(latest, local)
        if any(map(matches, passed if is_fixed else [local])):
            yield time_s


def distinct_transitions(start_s, end_s):
    """Return a zone and time for each combination of local time of day and size of the change."""
    package, found = files("tzdata"), {}
    paths = {name: package / "zoneinfo" / name for name in (package / "zones").read_text().split()}
    for name in {path.read_bytes(): name for name, path in paths.items()}.values():
        with paths[name].open("rb") as file:
            zone = ZoneInfo.from_file(file, key=name)
        for time_s in _transitions(zone, start_s, end_s):
            before, after = _local(zone, time_s - 1), _local(zone, time_s)
            found[before.time(), after - before] = zone, time_s
    return list(found.values())


def _transitions(zone, start_s, end_s):
    def offset(time_s):
        return datetime.fromtimestamp(time_s, zone).utcoffset()

    step_s, before = 6 * DAY_S, offset(start_s)
    for time_s in range(start_s, end_s, step_s):
        if (after := offset(time_s + step_s)) != before:
            span = range(time_s, time_s + step_s)
            yield time_s + bisect_left(span, True, key=lambda at, old=before: offset(at) != old)
        before = after


def _local(zone, time_s):
    return datetime.fromtimestamp(time_s, zone).replace(tzinfo=None)
