"""Evaluate cron expressions, for the node and for tasks. Times are seconds since the Unix epoch.

Cron expressions follow Debian cron. If the minute and hour are fixed, a time that a daylight-saving
change skips occurs at that change, and a time that it repeats occurs once. Unlike in Debian cron, a
range may wrap around.

cronsim only gets naive local times. Its own time zone arithmetic does not terminate at some changes
that are not on the hour, as in Pacific/Chatham.
"""

import itertools
import re
from bisect import bisect_left
from datetime import datetime, timedelta
from functools import cache
from importlib.resources import files
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from sprawl.errors import InvalidRequest, NotAvailable

_CRON_FIELDS_COUNT: Final = 5
_CRON_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_DAYS_OF_MONTH: Final = range(1, 32)
# The values of each field, and their other spellings.
_FIELDS: Final[tuple[tuple[range, dict[str, int]], ...]] = (
    (range(60), {}),
    (range(24), {}),
    (_DAYS_OF_MONTH, {}),
    (
        range(1, 13),
        dict(zip("jan feb mar apr may jun jul aug sep oct nov dec".split(), itertools.count(1))),
    ),
    (range(7), dict(zip("sun mon tue wed thu fri sat 7".split(), itertools.count()))),
)
_RANGE: Final = re.compile(r"(\w{1,3})-(\w{1,3})(?:/(0?[1-9]\d?))?", re.ASCII)
# Ends the search for an expression that matches only skipped times.
_SEARCH_YEARS_MAX: Final = 50


def find_timezone(name: str) -> str:
    """Return the IANA spelling of a time zone name. Raises InvalidRequest."""
    wanted, zones = "_".join(name.lower().split()), _timezones()
    if (found := zones.get(wanted)) is None:
        city = f"/{wanted.rpartition('/')[2]}"
        # The sign of Etc/GMT+2 is the opposite of what GMT+2 usually means.
        similar = (zones[one] for one in zones if one.endswith(city) and one[:4] != "etc/")
        example = next(similar, "Europe/Berlin or UTC")
        detail = f"unknown time zone {name[:64]!r}; use an IANA name such as {example}"
        raise InvalidRequest(detail, code="invalid_member", location="/timezone")
    return found


def check_cron(cron: str, timezone: str, now_s: int) -> None:
    """Raise InvalidRequest if the cron expression is malformed or matches no future time."""
    if len(_expand_alias(cron).split()) != _CRON_FIELDS_COUNT:
        problem = (
            "must have five fields (minute, hour, day of month, month, day of week), "
            f"or be one of {', '.join(_CRON_ALIASES)}; for seconds, use every_s"
        )
    else:
        try:
            if cron_occurrence_after(cron, timezone, now_s) is not None:
                return
            problem = "never matches"
        except CronSimError as error:
            problem = f"is invalid: {str(error).lower()} field"
    detail = f"cron expression {cron[:80]!r} {problem}"
    raise InvalidRequest(detail, code="invalid_member", location="/cron")


def cron_occurrence_after(cron: str, timezone: str, time_s: int) -> int | None:
    """Return the first time after ``time_s`` that a valid expression matches, or None."""
    cron, zone = _expand_alias(cron), _load_zone(timezone)
    is_fixed = not any(field.startswith("*") for field in cron.split()[:2])
    start = _local_time(time_s, zone)
    # During the first pass of a repeated interval, earlier local times are still to come.
    start -= timedelta(seconds=_timestamps(start, zone)[1] - time_s)
    candidates = []
    for local in CronSim(_unwrap_ranges(cron), start):
        if local.year > start.year + _SEARCH_YEARS_MAX:
            break
        first_s, second_s = _timestamps(local, zone)
        if first_s > second_s:
            if not is_fixed:
                continue
            first_s = _end_of_gap(local, zone)
        if first_s > time_s:
            candidates.append(first_s)
            break
        if second_s > time_s and not is_fixed:
            candidates.append(second_s)
    return min(candidates, default=None)


def _local_time(time_s: int, zone: ZoneInfo) -> datetime:
    return datetime.fromtimestamp(time_s, zone).replace(tzinfo=None)


def _timestamps(local: datetime, zone: ZoneInfo) -> tuple[int, int]:
    """Convert a local time with the UTC offsets before and after a clock change (PEP 495).

    The results ascend if the time is repeated, descend if it is skipped, and are otherwise equal.
    """
    before, after = (local.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return int(before.timestamp()), int(after.timestamp())


def _end_of_gap(skipped: datetime, zone: ZoneInfo) -> int:
    """Return the time of the clock change that skips a local time."""
    high_s, low_s = _timestamps(skipped, zone)
    return low_s + bisect_left(range(low_s, high_s), skipped, key=lambda at: _local_time(at, zone))


def _expand_alias(cron: str) -> str:
    return _CRON_ALIASES.get(cron.lower(), cron)


def _unwrap_ranges(cron: str) -> str:
    """Replace each range that wraps around, which cronsim rejects, with a list of its values."""
    if "-" not in cron:
        return cron
    return " ".join(
        ",".join(_unwrap_range(term, *field) for term in text.split(","))
        for field, text in zip(_FIELDS, cron.split(), strict=True)
    )


def _unwrap_range(term: str, values: range, names: dict[str, int]) -> str:
    if (match := _RANGE.fullmatch(term.lower())) is None:
        return term
    first, last = (
        int(end) if end.isdigit() and int(end) in values else names.get(end)
        for end in match.group(1, 2)
    )
    if first is None or last is None or first <= last:
        return term
    # Months differ in length, so a step across the end of a month stays invalid.
    if (step := int(match[3] or 1)) > 1 and values is _DAYS_OF_MONTH:
        return term
    return ",".join(map(str, [*range(first, values.stop), *range(values.start, last + 1)][::step]))


@cache
def _load_zone(name: str) -> ZoneInfo:
    """Load a zone from the tzdata package. ``ZoneInfo(name)`` would prefer the host's rules."""
    if name.lower() not in _timezones():
        detail = f"this node's tzdata package has no time zone {name[:64]!r}; upgrade the package"
        raise NotAvailable(detail, code="not_available")
    with files("tzdata").joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, key=name)


@cache
def _timezones() -> dict[str, str]:
    """Map lower-case names to IANA names. A host's own list has entries that other nodes lack."""
    names = files("tzdata").joinpath("zones").read_text(encoding="ascii").split()
    return {name.lower(): name for name in names}
