"""Measure how long publishing paused after each fault in a history (G12).

Partitions are measured separately, so an available one cannot hide a stalled one.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise

from tests.faults.checker import SECOND
from tests.faults.history import Happened, Publish, Record


def pauses_s(records: Iterable[Record]) -> list[float]:
    """Return each fault's longest ack gap in a partition that ends before the next fault."""
    begins: list[int] = []
    responses: dict[tuple[str, int], list[int]] = defaultdict(list)
    for record in records:
        if isinstance(record, Happened) and record.phase == "start":
            begins.append(record.t)
        elif isinstance(record, Publish) and record.outcome == "ok":
            responses[record.topic, record.partition].append(record.t_ret)
    begins.sort()
    longest = [0.0] * len(begins)
    for times in responses.values():
        for before, after in pairwise(sorted(times)):
            if count := bisect_left(begins, after):
                longest[count - 1] = max(longest[count - 1], (after - before) / SECOND)
    return longest
