"""Slot summaries and rate calculation in ``sprawlctl``."""

import pytest
from msgspec.structs import replace

from sprawl.cli.ctl.admin.cluster import group_slots
from sprawl.cli.ctl.common.responses import Load
from sprawl.cli.ctl.monitoring.top import rate

LOAD = Load(10.0, 1.0, 1, 1.0, 1, 100, 200, 0, 0.0)


@pytest.mark.parametrize(
    ("now", "before", "per_s"),
    [
        (replace(LOAD, uptime_s=12.0, messages_received=150), LOAD, 25.0),
        (replace(LOAD, uptime_s=1.0, messages_received=5), LOAD, None),
        (LOAD, None, None),
        (None, LOAD, None),
    ],
    ids=["running", "restarted", "new", "offline"],
)
def test_rate_needs_two_samples_from_the_same_run(
    now: Load | None, before: Load | None, per_s: float | None
) -> None:
    assert rate(now, before, "messages_received") == per_s


def test_slots_are_grouped_by_replicas_with_leaderless_first() -> None:
    def range_row(start: int, end: int, leader: str | None) -> dict[str, object]:
        nodes = {"replicas": ["a", "b"], "isr": ["a"]}
        return {
            "start": start,
            "end": end,
            "leader": leader,
            "epoch": end,
            **nodes,
            "work_per_s": 0.5,
        }

    table = [
        range_row(0, 5, "a"),
        range_row(5, 6, None),
        range_row(6, 9, "a"),
        range_row(9, 10, "b"),
    ]
    shown = [(row["leader"], row["slots"], row["first"]) for row in group_slots(table)]
    assert shown == [(None, 1, 5), ("a", 8, 0), ("b", 1, 9)]
    assert group_slots(table)[1]["work_per_s"] == 1.0
