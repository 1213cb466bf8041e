"""The size of a worker's prefetch window."""

import pytest

from sprawl.client._prefetch import PrefetchWindow
from sprawl.client.subscriptions import SubscriptionConfig

CONFIG = SubscriptionConfig(["jobs"], "earliest", "explicit", 30, 1_000, [1], 10, "", "key")


def window_after(jobs_count, job_s, pull_s):
    window = PrefetchWindow(CONFIG, concurrency=8, size_max=256)
    window.record_round_trip(pull_s)
    for _ in range(jobs_count):
        window.record_job(job_s)
    return window


@pytest.mark.parametrize(
    ("job_s", "pull_s", "size"), [(0, 0.002, 256), (0.02, 0.021, 25), (1, 0.02, 0), (5, 60, 0)]
)
def test_the_size_follows_the_round_trip_and_the_job_duration(job_s, pull_s, size):
    assert window_after(1_000, job_s, pull_s).size == size


def test_the_window_opens_gradually():
    assert [window_after(count, 0, 0.002).size for count in (1, 16, 20)] == [0, 0, 4]


@pytest.mark.parametrize(("jobs_count", "size"), [(20, 4), (1_000, 26)])
def test_a_lower_priority_opens_its_share_of_the_window_at_the_same_pace(jobs_count, size):
    window = window_after(jobs_count, 0, 0.002)
    window.share = 0.1
    assert window.size == size


def test_a_short_pull_or_a_slow_job_shrinks_the_window():
    window = window_after(1_000, 0, 0.002)
    window.record_short_response(10)
    assert window.size == 5
    window.record_job(1)
    assert window.size == 0
