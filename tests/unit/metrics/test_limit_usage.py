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
    assert monitor.warnings() == (
        LimitWarning("groups_max", GROUPS_MAX * 4 // 5, GROUPS_MAX, "topic t", "Delete some."),
    )
    assert monitor.ratios() == {"groups_max": 0.8, "configured": 0.25}
