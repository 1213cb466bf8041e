"""The waiting time, duration, failures and stalls of jobs, summed over real nodes."""

import time

import pytest

from tests.cluster.monitoring.conftest import call, pull, settle, subscribe, total, values
from tests.support.api.calls import store
from tests.support.polling import until


def metric(cluster, subscription, name, **labels):
    return total(cluster, f"subscription_{name}", subscription=subscription, **labels)


def test_a_job_waits_once_and_each_attempt_has_a_duration(cluster):
    node, began_s = cluster[-1], time.monotonic()
    subscribe(node, "timed")
    store(node, "timed", "job")
    time.sleep(0.15)
    ack_ids = pull(node, "timed")
    time.sleep(0.15)
    for _ in range(2):
        call(node, "POST", "/v1/subscriptions/timed:nack", json={"ack_ids": ack_ids})
    settle(node, "timed", "ack")
    elapsed_s = time.monotonic() - began_s

    until(lambda: metric(cluster, "timed", "job_duration_seconds_count") == 2)
    assert metric(cluster, "timed", "failed_attempts_total") == 1
    assert metric(cluster, "timed", "job_wait_seconds_count") == 1
    buckets = [
        metric(cluster, "timed", "job_wait_seconds_bucket", le=le) for le in ("0.1", "120.0")
    ]
    assert buckets == [0, 1]
    for name in ("wait", "duration"):
        assert 0.14 <= metric(cluster, "timed", f"job_{name}_seconds_sum") <= elapsed_s - 0.14


@pytest.mark.long
def test_terms_and_timeouts_fail_but_releases_and_cancellations_do_not(cluster):
    node, path = cluster[0], "/v1/subscriptions/failing"
    subscribe(node, "failing")
    store(node, "failing", "cancelled", headers={"Idempotency-Key": "unwanted"})
    call(node, "POST", f"{path}:nack", json={"ack_ids": pull(node, "failing"), "untried": True})
    ack_ids = pull(node, "failing")
    assert call(node, "POST", "/v1/messages/unwanted:cancel", json={}).json()["stopping"]
    call(node, "POST", f"{path}:nack", json={"ack_ids": ack_ids})
    store(node, "failing", "abandoned")
    assert call(node, "POST", f"{path}:pull", json={"lease_s": 0.1, "wait_s": 30}).json()[
        "messages"
    ]
    settle(node, "failing", "term")

    until(lambda: metric(cluster, "failing", "dead_lettered_messages_total") == 1)
    assert metric(cluster, "failing", "failed_attempts_total") == 2
    assert metric(cluster, "failing", "job_duration_seconds_count") == 2


@pytest.mark.long
def test_a_delay_is_not_waiting_time(cluster):
    node, began_s = cluster[0], time.monotonic()
    subscribe(node, "postponed")
    store(node, "postponed", "job", headers={"Sprawl-Delay": "2"})
    settle(node, "postponed", "ack")
    elapsed_s = time.monotonic() - began_s
    until(lambda: metric(cluster, "postponed", "job_wait_seconds_count") == 1)
    assert metric(cluster, "postponed", "job_wait_seconds_sum") <= elapsed_s - 1.99


@pytest.mark.long
def test_a_queue_without_workers_is_stalled_until_it_is_drained(cluster):
    node = cluster[0]
    subscribe(node, "stalled")
    store(node, "stalled", "job")
    until(lambda: metric(cluster, "stalled", "stalled_seconds") > 0)
    assert not values(cluster, "subscription_job_wait_seconds_count", subscription="stalled")
    settle(node, "stalled", "ack")
    until(lambda: metric(cluster, "stalled", "stalled_seconds") == 0)
