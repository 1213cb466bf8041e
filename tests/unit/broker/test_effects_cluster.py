"""The effects of removing a member and of accepting a clock."""

from collections import Counter
from itertools import chain

import pytest

from sprawl.broker.effects.cluster import describe_removal, preview_clock_accept
from sprawl.broker.node_view import ClockState
from sprawl.cluster.view import SlotView
from sprawl.system.clock import SECOND_NS


def slot_range(
    *replicas: str, start: int = 0, end: int = 4096, lagging: str = ""
) -> list[SlotView]:
    """Return slots led by the first replica, with ``lagging`` out of sync."""
    in_sync = tuple(name for name in replicas if name != lagging)
    return [SlotView(replicas[0], 1, replicas, in_sync)] * (end - start)


@pytest.mark.parametrize(
    ("node_id", "table", "expected"),
    [
        ("two", [slot_range("one")], "two stores no messages so none will be lost"),
        (
            "one",
            [slot_range("one")],
            "one is the only replica of 4096 slots: the cluster will reject its removal unless it is forced",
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
                "messages; they will be lost if that node is also lost; messages that "
                "one recently acknowledged with memory durability may be lost"
            ),
        ),
        (
            "one",
            [slot_range("one", "two", "three", lagging="three")],
            (
                "three is out of sync and without one there would be no majority: the "
                "cluster rejects the removal while the lagging replica is unreachable unless it is forced"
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
    node_id: str, table: list[list[SlotView]], expected: str
) -> None:
    assert describe_removal(node_id, Counter(chain(*table))) == expected


def test_only_a_clock_that_is_ahead_has_effects() -> None:
    def texts(step_s: int) -> list[str]:
        clock = ClockState(node_ns=0, wall_ns=step_s * SECOND_NS, is_suspect=True)
        return preview_clock_accept(clock).texts

    assert texts(-3_600) == texts(0) == []
    assert texts(30 * 86_400)[0].startswith("node time advances by 30 days: ")
