"""The requests that a consumer sends for each task, and while it is idle."""

import time
from collections import Counter

import pytest
from kombu import Connection

from tests.celery_transport.deployment import broker_url
from tests.celery_transport.queues import consume, declare, publish, receive
from tests.clients.proxy import Relay, open_proxy
from tests.support.polling import until


@pytest.fixture
def relay(cluster):
    with open_proxy(cluster[0].url, Relay) as running:
        yield running


@pytest.fixture
def worker(relay, namespace):
    with Connection(broker_url([relay], namespace)) as opened:
        yield opened


@pytest.fixture
def backlog(client, namespace):
    return lambda: client.subscriptions().get(f"{namespace}.queue.jobs").backlog


@pytest.fixture
def parallel(monkeypatch):
    """Make a Kombu consumer pull as a Celery worker with several processes does."""
    monkeypatch.setattr("sprawl.celery._worker.runs_in_parallel", lambda _: True)


def count_requests(relay):
    """Count the requests that lease or settle messages."""
    return Counter(one for one in relay.requests if one in {"poll", "pull", "ack", "nack"})


@pytest.mark.usefixtures("parallel")
@pytest.mark.parametrize("prefetch_count", [1, 16])
def test_a_task_costs_a_waiting_consumer_one_pull(
    connection, worker, relay, backlog, prefetch_count
):
    received = consume(worker, declare(connection), prefetch_count=prefetch_count)
    until(lambda: "poll" in relay.requests)
    relay.requests.clear()
    for number in range(20):
        publish(connection, number)
        receive(worker, received).ack()
        until(lambda: not backlog())
    counts = count_requests(relay)
    assert counts.keys() == {"poll"} and 20 <= counts["poll"] <= 22, counts


@pytest.mark.medium
def test_an_idle_consumer_repeats_no_poll_and_closes_at_once(connection, worker, relay):
    consume(worker, declare(connection))
    with pytest.raises(TimeoutError):
        worker.drain_events(timeout=2.5)
    assert count_requests(relay) == {"pull": 1, "poll": 1}
    began_s = time.monotonic()
    worker.close()
    assert time.monotonic() - began_s < 2.5


@pytest.mark.usefixtures("parallel")
def test_a_backlog_needs_no_requests_for_acks(
    connection, client, namespace, worker, relay, backlog
):
    queue, topic = declare(connection), f"{namespace}.queue.jobs"
    publish(connection, 1)
    client.publish_batch(topic, [next(client.read(topic, limit=1)).data] * 399)
    relay.delay_s = 0.005
    received = consume(worker, queue, prefetch_count=16)
    for _ in range(400):
        receive(worker, received).ack()
    until(lambda: not backlog())
    counts = count_requests(relay)
    assert counts["ack"] <= 2 and counts.total() <= 400 / 6, counts


def test_a_sequential_consumer_gets_tasks_in_order(connection, worker, relay):
    relay.response_delays_s = [0.1, 0, 0] * 5
    received = consume(worker, declare(connection), prefetch_count=4)
    for number in range(0, 60, 3):
        for offset in range(3):
            publish(connection, number + offset)
        for _ in range(3):
            receive(worker, received).ack()
    assert [message.payload for message in received] == list(range(60))


@pytest.mark.medium
def test_a_reply_queue_is_not_polled_after_a_wait(connection, worker, client, namespace):
    consume(worker, declare(connection, auto_delete=True), no_ack=True)
    (subscription,) = until(lambda: list(client.subscriptions().list(namespace)))
    with pytest.raises(TimeoutError):
        worker.drain_events(timeout=0.5)
    until(lambda: not client.subscriptions().get(subscription.name).consumers, timeout_s=5)
