"""The stall time and the histograms of a subscription's series."""

from sprawl._native import JOB_BOUNDS_MS
from sprawl.delivery.subscriptions.metric_series import (
    Backlog,
    Series,
    SubscriptionSeries,
    TaskCounts,
)
from sprawl.limits import SUBSCRIPTION_SERIES_MAX, TASK_SERIES_IDLE_S, TASK_SERIES_MAX
from sprawl.metrics.labeled import OTHER, Durations, labeled_families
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


def test_tasks_beyond_the_limit_are_added_up_until_idle_ones_make_room():
    table, names = SubscriptionSeries(), [f"s{at}" for at in range(SUBSCRIPTION_SERIES_MAX + 1)]

    def count(name, task, now_s):
        counts = TaskCounts(task, [1, 0, 0, 0, 0], Durations(), False, True, False)
        table.count_task(table.of(name, ("t",)), counts, now_s * SECOND_NS)

    def after_pass(now_s):
        for name in names:
            table.measure(name, ("t",), Backlog())
        table.finish_pass(now_s * SECOND_NS)
        rows = table.values(0, lambda *_: True).items()
        return {
            (name, task): one.outcomes[0] for name, row in rows for task, one in row.tasks.items()
        }

    for name in names:
        for task in "abc":
            count(name, task, 0)
    found = after_pass(1)
    assert sum(found.values()) == 3 * len(names)
    assert sum(task != OTHER for _, task in found) == TASK_SERIES_MAX
    count("s0", "a", TASK_SERIES_IDLE_S)
    after_pass(TASK_SERIES_IDLE_S + 1)
    for name in ("s0", names[-1]):
        count(name, "new", TASK_SERIES_IDLE_S + 1)
    found = after_pass(TASK_SERIES_IDLE_S + 2)
    assert {key: count for key, count in found.items() if key[1] != OTHER} == {
        ("s0", "a"): 2,
        ("s0", "new"): 1,
    }
    assert found[OTHER, OTHER] == 4
