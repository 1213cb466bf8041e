"""A registered limit has a usage ratio, and a warning from 80%."""

from unittest.mock import Mock

from sprawl.limits import GROUPS_MAX
from sprawl.metrics.limit_usage import LimitMonitor, LimitWarning


def test_warnings_start_at_80_percent_and_are_measured_once_a_second():
    now_s, measure = 1.0, Mock(return_value=(GROUPS_MAX * 4 // 5 - 1, "topic t"))
    monitor = LimitMonitor(lambda: now_s)
    monitor.register("groups_max", measure, "Delete some.")
    monitor.register("configured", lambda: (1, ""), "Raise it.", maximum=4)
    assert [monitor.warnings() for _ in range(3)] == [()] * 3
    assert measure.call_count == 1
    now_s, measure.return_value = 2.0, (GROUPS_MAX * 4 // 5, "topic t")
    assert monitor.warnings(is_idle=True) == ()
    assert monitor.warnings() == (
        LimitWarning("groups_max", GROUPS_MAX * 4 // 5, GROUPS_MAX, "topic t", "Delete some."),
    )
    assert monitor.ratios() == {"groups_max": 0.8, "configured": 0.25}


def test_a_slow_measurement_is_repeated_less_often():
    now_s, cpu_time_s, scans_count = 0, 0.0, 0

    def scan():
        nonlocal cpu_time_s, scans_count
        cpu_time_s += 0.0395
        scans_count += 1
        return 9, "topic t"

    monitor = LimitMonitor(lambda: now_s, lambda: cpu_time_s)
    monitor.register("slow", scan, "Delete some.", maximum=10)
    monitor.register("fast", lambda: (now_s, ""), "Raise it.", maximum=1_000)
    while (now_s := now_s + 1) <= 100:
        assert [one.name for one in monitor.warnings()] == ["slow"]
        assert monitor.ratios() == {"slow": 0.9, "fast": now_s / 1_000}
    assert scans_count == 3
