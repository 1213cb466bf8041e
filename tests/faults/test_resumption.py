"""The pause after a fault is that of the partition that waited longest."""

from tests.faults.checker import SECOND
from tests.faults.history import Happened, Outcome, Publish
from tests.faults.resumption import pauses_s


def answer(partition: int, at_s: int, outcome: Outcome = "ok") -> Publish:
    return Publish("m", 0, at_s * SECOND, "t", partition, outcome, "")


def test_an_available_partition_does_not_hide_a_stalled_one() -> None:
    faults = [Happened(at_s * SECOND + 1, "Kill9", "one", "start") for at_s in (2, 10)]
    busy = [answer(0, at_s) for at_s in range(14)]
    waiting = [answer(1, at_s) for at_s in (1, 8, 10, 13)] + [answer(1, 4, "fail")]
    assert pauses_s([*faults, *busy, *waiting]) == [7, 3]
