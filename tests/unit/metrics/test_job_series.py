"""The stall time and the histograms of a subscription's series."""

from sprawl._native import JOB_BOUNDS_MS
from sprawl.delivery.subscriptions.metric_series import Backlog, Series, SubscriptionSeries
from sprawl.limits import SUBSCRIPTION_SERIES_MAX
from sprawl.metrics.labeled import OTHER, labeled_families
from sprawl.system.clock import SECOND_NS


def test_a_stall_starts_with_a_due_message_and_ends_with_an_ack_or_an_empty_queue():
    series, stalls_s = Series(), []
    passes = [(0, 0), (2, 0), (2, 0), (3, 0), (2, 1), (2, 1), (0, 1), (1, 1)]
    for number, (due, series.acked) in enumerate(passes):
        now_ns = (1_000 + 10 * number) * SECOND_NS
        series.set_backlog(Backlog(messages=5, due_messages=due), now_ns)
        stalls_s.append(series.values(now_ns).stalled_s)
    assert stalls_s == [0, 0, 10, 20, 0, 10, 0, 0]


def test_histograms_beyond_the_series_limit_are_added_up():
    table, one_in_each = SubscriptionSeries(), [1] * (len(JOB_BOUNDS_MS) + 1)
    for number in range(SUBSCRIPTION_SERIES_MAX + 3):
        series = table.of(f"s{number}", ("t",))
        series.durations = series.durations.plus(one_in_each, SECOND_NS)
    families = labeled_families({}, table.values(0, lambda *_: True), {}, {}, {}, {})
    samples = {family.metric.name: family.samples for family in families}
    assert samples["sprawl_subscription_job_wait_seconds"] == ()
    durations = samples["sprawl_subscription_job_duration_seconds"]
    assert len(durations) == 14 * (SUBSCRIPTION_SERIES_MAX + 1)
    shared = [one.value for one in durations if ("subscription", OTHER) in one.labels]
    assert shared == [*range(3, 37, 3), 36, 3.0]
