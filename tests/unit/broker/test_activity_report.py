"""Adding up the activity of several nodes."""

from sprawl.broker.activity.recorder import METRICS
from sprawl.broker.activity.report import _add_series
from sprawl.broker.operations.requests.monitoring import ActivitySeries


def test_counts_are_added_and_the_oldest_age_wins():
    metrics = METRICS["subscriptions"]
    total = ActivitySeries("work", [], [[0.0] for _ in metrics])
    _add_series(total, ActivitySeries("work", [], [[0], [0], [10], [1], [0], [3]]), metrics)
    _add_series(total, ActivitySeries("work", [], [[0], [0], [20], [2], [0], [20]]), metrics)
    values = dict(zip(metrics, total.columns, strict=True))
    assert (values["backlog"], values["due"], values["backlog_s"]) == ([30], [23], [2])
