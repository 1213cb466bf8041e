"""Add up the activity histories of all slot leaders.

Nodes do not sample at the same moment. Their latest samples are treated as simultaneous, which
shifts a node's values by less than one step and needs no common clock.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from sprawl.broker.activity.recorder import METRICS, ActivityRecorder
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.monitoring import (
    ActivityReport,
    ActivitySeries,
    ReportActivity,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.errors import SprawlError
from sprawl.limits import ACTIVITY_WAIT_S

# The metrics for which the cluster's value is the maximum of the nodes' values, not their sum.
_MAXIMUM_METRICS: Final = frozenset({"backlog_s"})
# The samples that a new leader takes until it has loaded the subscriptions of a failed one.
_TAKEOVER_SAMPLES: Final = 3


class ClusterActivity(NamedTuple):
    """Series of ``samples_count`` samples each, the last of which is ``age_s`` old.

    ``is_complete`` is False if a leader did not respond or has only just begun to count.
    The first ``partial_count`` samples may lack the part of a node that led slots at the time.
    """

    series: list[ActivitySeries]
    samples_count: int
    age_s: float
    is_truncated: bool
    is_complete: bool
    partial_count: int


async def cluster_activity(
    view: NodeView, router: OperationRouter, recorder: ActivityRecorder, request: ReportActivity
) -> ClusterActivity:
    """Return the sum of this node's report and those of the other leaders that respond in time."""
    slot_by_leader = {slot.leader: number for number, slot in enumerate(view.cluster.slots())}
    slot_by_leader.pop(view.node_id, None)

    async def fetch(slot: int) -> ActivityReport | None:
        try:
            async with asyncio.timeout(ACTIVITY_WAIT_S):
                return await router.run(
                    ReportActivity(request.scope, request.count, request.name, leader_of=slot)
                )
        except SprawlError, TimeoutError:
            return None

    remote = await asyncio.gather(*map(fetch, slot_by_leader.values()))
    local = recorder.report(request)
    # After a leader change, one node may respond to two requests.
    reports = {one.node_id: one for one in (*remote, local) if one is not None}.values()
    count = max(report.count for report in reports)
    totals: dict[str, ActivitySeries] = {}
    async for series in paced(series for report in reports for series in report.series):
        if series.name not in totals:
            zeros = [[0.0] * count for _ in METRICS[request.scope]]
            totals[series.name] = ActivitySeries(series.name, [], zeros)
        _add_series(totals[series.name], series, METRICS[request.scope])
    return ClusterActivity(
        [totals[name] for name in sorted(totals)],
        count,
        local.age_s,
        is_truncated=any(report.is_truncated for report in reports),
        is_complete=None not in remote and not any(report.is_warming_up for report in reports),
        partial_count=count_partial_samples(
            count, recorder.leaders, {report.node_id: report.count for report in reports}
        ),
    )


def count_partial_samples(
    count: int, leaders: Sequence[frozenset[str]], counts_by_node: Mapping[str, int]
) -> int:
    """Return the number of oldest samples that may be too low.

    They end shortly after the last sample that a leader of its time has not reported. Nodes that
    start together can differ by one sample, which is not a loss.

    >>> both, one = frozenset("ab"), frozenset("a")
    >>> count_partial_samples(9, [both] * 9, {"a": 9, "b": 8})
    0
    >>> count_partial_samples(9, [both] * 3 + [one] * 6, {"a": 9})
    6
    >>> count_partial_samples(9, [both] * 9, {"a": 9, "b": 6})
    5
    >>> count_partial_samples(9, [both], {"a": 1, "b": 9})
    9
    """
    for age in range(count):
        # This node has no record of the leaders before its own start.
        node_ids = leaders[max(0, len(leaders) - 1 - age)]
        if age > len(leaders) or any(counts_by_node.get(one, -1) < age for one in node_ids):
            return min(count, count - age + _TAKEOVER_SAMPLES)
    return 0


def _add_series(total: ActivitySeries, part: ActivitySeries, metrics: tuple[str, ...]) -> None:
    """Add ``part`` to the end of ``total``, which is at least as long."""
    total.topics.extend(part.topics)
    for metric, sums, values in zip(metrics, total.columns, part.columns, strict=True):
        is_maximum = metric in _MAXIMUM_METRICS
        for index, value in enumerate(values, len(sums) - len(values)):
            sums[index] = max(sums[index], value) if is_maximum else sums[index] + value
