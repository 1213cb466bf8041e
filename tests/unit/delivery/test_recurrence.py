"""The times at which schedules occur."""

import zoneinfo
from bisect import bisect_right
from datetime import datetime
from importlib.resources import files
from unittest.mock import Mock

import pytest

from sprawl.delivery.schedules.config import ScheduleConfig, ScheduleProgress
from sprawl.delivery.schedules.recurrence import occurrence_after, resumed_progress, skip_missed
from sprawl.delivery.schedules.table import ScheduleTable
from sprawl.errors import InvalidRequest, NotAvailable
from sprawl.util.cron import _load_zone, check_cron
from tests.models.cron import DAY_S, distinct_transitions, occurrences


def seconds(time: str) -> int:
    return int(datetime.fromisoformat(f"2026-{time}").timestamp())


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        # In Berlin, 02:00 to 03:00 is skipped on 29 March and repeated on 25 October.
        ("30 2 * * *", "03-28T12:00+01", ["03-29T03:00+02", "03-30T02:30+02"]),
        ("0,30 2,3 * * *", "03-29T01:00+01", ["03-29T03:00+02", "03-29T03:30+02"]),
        ("30 2 * * *", "10-24T12:00+02", ["10-25T02:30+02", "10-26T02:30+01"]),
        ("30 2 * * *", "10-25T02:10+01", ["10-26T02:30+01"]),
        ("30 * * * *", "10-25T02:00+02", ["10-25T02:30+02", "10-25T02:30+01", "10-25T03:30+01"]),
        ("30 * * * *", "03-29T01:00+01", ["03-29T01:30+01", "03-29T03:30+02"]),
        ("0 9 * * mon-fri", "03-27T09:00+01", ["03-30T09:00+02"]),
        ("@Monthly", "03-01T00:00+01", ["04-01T00:00+02"]),
    ],
)
def test_cron_occurs_once_across_daylight_saving_changes(cron, start, expected):
    config, time_s = ScheduleConfig("t", cron=cron, timezone="Europe/Berlin"), seconds(start)
    found = [time_s := occurrence_after(config, time_s) for _ in expected]
    assert found == list(map(seconds, expected))


@pytest.mark.parametrize(
    ("cron", "equivalent"),
    [
        ("0 9 * * sat-sun", "0 9 * * 6-7"),
        ("0 9 * * WED,FRI-MON", "0 9 * * 1,3,5-7"),
        ("0 9 * * 5-2/2", "0 9 * * 5,0,2"),
        ("0 9 * * 7-1", "0 9 * * 0-1"),
        ("58-1 21-4/2 * * *", "58,59,0,1 21,23,1,3 * * *"),
        ("0 0 30-2 nov-feb *", "0 0 30,31,1,2 11,12,1,2 *"),
    ],
)
def test_cron_range_wraps_around(cron, equivalent):
    time_s = seconds("01-01T00:00Z")
    for _ in range(20):
        expected_s = occurrence_after(ScheduleConfig("t", cron=equivalent), time_s)
        time_s = occurrence_after(ScheduleConfig("t", cron=cron), time_s)
        assert time_s == expected_s


@pytest.mark.parametrize(
    "cron", ["0 24-2 * * *", "0 22-2/0 * * *", "0 0 28-3/2 * *", "0 0 L-3 * *"]
)
def test_invalid_cron_range_is_rejected(cron):
    with pytest.raises(InvalidRequest, match="is invalid: bad"):
        check_cron(cron, "UTC", 0)


@pytest.mark.parametrize("times", [{"every_s": 600}, {"cron": "*/10 * * * *"}])
@pytest.mark.parametrize(
    ("missed", "late_s", "skipped"),
    [
        ("skip", 60, 0),
        ("skip", 61, 1),
        ("skip", 300 * 600 + 30, 300),
        ("skip", 300 * 600 + 90, 301),
        ("latest", 599, 0),
        ("latest", 600, 1),
        ("latest", 300 * 600 + 90, 300),
        ("all", 300 * 600, 0),
    ],
)
def test_missed_occurrences_follow_the_policy(times, missed, late_s, skipped):
    config, due_s = ScheduleConfig("t", missed=missed, **times), seconds("01-01T00:00Z")
    progress = ScheduleProgress(due_s)
    while (advanced := skip_missed(config, progress, due_s + late_s)) != progress:
        progress = advanced
    assert progress == ScheduleProgress(due_s + skipped * 600, skipped=skipped)


def check_against_model(zone, change_s, cron, minutes, hours):
    def matches(local):
        return local.minute in minutes and local.hour in hours

    times_s = range(change_s - DAY_S // 4, change_s + 2 * DAY_S, 60)
    expected = list(occurrences(zone, times_s, matches, is_fixed="*" not in cron))
    config = ScheduleConfig("t", cron=f"{cron} * * *", timezone=zone.key)
    for near_s in range(change_s - 3 * 3_600, change_s + 3 * 3_600, 900):
        for start_s in (near_s - 1, near_s):
            wanted = expected[bisect_right(expected, start_s)]
            assert occurrence_after(config, start_s) == wanted, (zone, cron, start_s)


@pytest.mark.long
def test_cron_agrees_with_the_model_at_every_kind_of_clock_change():
    year_s = 365 * DAY_S
    transitions = distinct_transitions(40 * year_s, 70 * year_s)
    assert len(transitions) > 20
    minute_fields = {"*": range(60), "*/15": (0, 15, 30, 45), "0": (0,), "20,50": (20, 50)}
    for zone, change_s in transitions:
        near = {datetime.fromtimestamp(change_s + at, zone).hour for at in (-1, 0)}
        near |= {(hour + 1) % 24 for hour in near}
        for hour, hours in ({"*": range(24)} | {hour: (hour,) for hour in near}).items():
            for minute, minutes in minute_fields.items():
                check_against_model(zone, change_s, f"{minute} {hour}", minutes, hours)


def test_cron_passes_a_clock_change_that_is_not_on_the_hour():
    config = ScheduleConfig("t", cron="*/15 3 * * *", timezone="Pacific/Chatham")
    assert occurrence_after(config, seconds("04-05T03:30+13:45")) == seconds("04-05T03:00+12:45")


def test_cron_that_matches_only_skipped_times_never_occurs():
    config = ScheduleConfig("t", cron="*/30 2 * 3 0L", timezone="Europe/Berlin")
    assert occurrence_after(config, seconds("01-01T00:00Z")) is None


def test_the_zone_files_of_the_host_are_ignored(tmp_path):
    for name in ("Japan", "Atlantis"):
        (tmp_path / name).write_bytes(files("tzdata").joinpath("zoneinfo/UTC").read_bytes())
    _load_zone.cache_clear()
    zoneinfo.reset_tzpath([tmp_path])
    try:
        assert occurrence_after(ScheduleConfig("t", cron="@daily", timezone="Japan"), 0) == 54_000
        with pytest.raises(NotAvailable, match="no time zone 'Atlantis'"):
            occurrence_after(ScheduleConfig("t", cron="@daily", timezone="Atlantis"), 0)
    finally:
        zoneinfo.reset_tzpath()


def test_an_invalid_record_does_not_keep_other_schedules_from_loading(caplog):
    records = Mock()
    ScheduleTable(records).put("valid", ScheduleConfig("t", every_s=1), "", 0)
    found = {b"jx": b"{}", b"hx": b"{}"} | dict(records.write_all.call_args.args[1])
    table = ScheduleTable(records)
    table.load(records.write_all.call_args.args[0], found)
    assert list(table.by_name) == ["valid"]
    assert "invalid schedule record" in caplog.text


@pytest.mark.parametrize(
    ("times", "now_s", "next_s"),
    [
        ({"every_s": 100}, 59, 60),
        ({"every_s": 100}, 60, 160),
        ({"every_s": 100}, 1_059, 1_060),
        ({"cron": "* * * * *"}, 600, 660),
    ],
)
def test_resuming_continues_after_now_and_counts_nothing(times, now_s, next_s):
    config = ScheduleConfig("jobs", missed="all", **times)
    resumed = resumed_progress(config, ScheduleProgress(60, 0, 1, 2), now_s)
    assert resumed == ScheduleProgress(next_s, 0, 1, 2)
