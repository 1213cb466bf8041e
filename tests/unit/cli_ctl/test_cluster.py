"""Removal warnings, slot summaries and rate calculation in ``sprawlctl``."""

import pytest
from msgspec.structs import replace

from sprawl.cli.ctl.admin.cluster import SlotRange, describe_removal, group_slots
from sprawl.cli.ctl.common.responses import Load
from sprawl.cli.ctl.monitoring.top import rate


def slot_range(*replicas: str, start: int = 0, end: int = 4096, lagging: str = "") -> SlotRange:
    """Return a slot range led by the first replica, with ``lagging`` out of sync."""
    isr = [name for name in replicas if name != lagging]
    return SlotRange(start, end, replicas[0], list(replicas), isr)


@pytest.mark.parametrize(
    ("node_id", "table", "expected"),
    [
        ("two", [slot_range("one")], "two stores no messages, so none will be lost"),
        (
            "one",
            [slot_range("one")],
            "one is the only replica of 4096 slots, so the cluster will reject its removal unless it is forced",
        ),
        (
            "two",
            [slot_range("one", "two", "three")],
            "two is a replica of 4096 slots; 2 other nodes have their acknowledged messages",
        ),
        (
            "one",
            [slot_range("one", "two", end=1000), slot_range("two", "one", "three", start=1000)],
            (
                "one is a replica of 4096 slots; 1 other node has their acknowledged "
                "messages, which will be lost if that node is also lost. Messages that "
                "one recently acknowledged with memory durability may be lost"
            ),
        ),
        (
            "one",
            [slot_range("one", "two", "three", lagging="three")],
            (
                "three is out of sync, and without one there would be no majority: the "
                "cluster rejects the removal while the lagging replica is unreachable, unless it is forced"
            ),
        ),
        (
            "three",
            [slot_range("one", "two", "three", lagging="three")],
            "three is a replica of 4096 slots; 2 other nodes have their acknowledged messages",
        ),
    ],
    ids=["proxy", "alone", "follower", "leader", "peer lagging", "lagging"],
)
def test_removal_warning_describes_the_risk_of_data_loss(
    node_id: str, table: list[SlotRange], expected: str
) -> None:
    assert describe_removal(node_id, table) == expected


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
