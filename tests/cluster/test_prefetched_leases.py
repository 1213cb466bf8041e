"""A prefetched job uses an attempt only once it may have started, on one node and on four."""

import json
from contextlib import closing

import httpx
import pytest

from tests.support.api.calls import call, store
from tests.support.api.job_states import listed
from tests.support.api.queues import KEYS, Queue
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.medium

PREFETCH = {"Prefetch": "true"}


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("prefetch"), no_failover=True)) as nodes:
        started = start_sharded(nodes, request.param, SPRAWL_ENABLE_AI="false")
        yield started
        for one in started:
            assert "Traceback" not in one.log.read_text()


def make_queue(node, name, **config):
    call(node, "PUT", f"topics/{name}", partitions=8)
    queue = Queue(node, name, topics=[name], lease_s=600, **config)
    queue.publish("job", KEYS)
    return queue


def prefetch(queue, **headers):
    messages = []
    while len(messages) < len(KEYS):
        url = f"{queue.node.url}{queue.path}:pull"
        response = httpx.post(url, json={"wait_s": 20}, headers=PREFETCH | headers, timeout=60)
        assert "sprawl-warning" not in response.headers
        assert response.json()["prefetched"]
        assert response.json()["messages"]
        messages += response.json()["messages"]
    return messages


def expire(queue, messages, **body):
    queue.respond("extend", messages, lease_s=0.1, **body)
    until(lambda: not listed(queue, "leased"), "the leases expire")


def summary(messages):
    return {(one["attempt"], one.get("confirm_start", False)) for one in messages}


@pytest.mark.parametrize("connection", ["keep-alive", "close"], ids=["fast_path", "slow_path"])
def test_only_a_started_lease_uses_an_attempt(cluster, connection):
    queue = make_queue(cluster[-1], f"started-{connection}", max_attempts=5)
    for expected, is_started in [((1, False), False), ((1, True), False), ((1, True), True)]:
        messages = prefetch(queue, Connection=connection)
        assert summary(messages) == {expected}
        expire(queue, messages, started=is_started)
    assert {one["attempt"] for one in prefetch(queue, Connection=connection)} == {2}


def test_only_attempt_is_used_by_its_start(cluster):
    queue = make_queue(cluster[-1], "once", max_attempts=1)
    expire(queue, prefetch(queue))
    messages = prefetch(queue)
    assert summary(messages) == {(1, True)}
    expire(queue, messages, started=True)
    until(lambda: queue.stat("dead_letters") == len(KEYS), "the jobs are dead-lettered")


def test_stream_prefetches(cluster):
    queue = make_queue(cluster[-1], "streamed", max_attempts=1)
    headers = PREFETCH | {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", f"{queue.node.url}{queue.path}:pull", headers=headers) as response:
        lines = filter(lambda one: "ack_id" in one, map(json.loads, response.iter_lines()))
        messages = [next(lines) for _ in KEYS]
    assert summary(messages) == {(1, True)}
    until(lambda: queue.stat("consumers") <= 1 and not queue.pull(), "the stream ends")
    expire(queue, messages)
    assert summary(prefetch(queue)) == {(1, True)}


def test_pull_without_the_header_is_not_refunded(cluster):
    queue = make_queue(cluster[-1], "plain")
    prefetched = prefetch(queue)
    queue.respond("nack", prefetched, untried=True)
    assert "prefetched" not in queue.call("pull", max=1, lease_s=0.1)
    until(lambda: not listed(queue, "leased"), "the lease expires")
    assert sorted(one["attempt"] for one in queue.take(len(KEYS))) == [1] * (len(KEYS) - 1) + [2]


def test_due_excludes_delays_and_retries(cluster):
    queue = make_queue(cluster[-1], "due", retry=[3_600])
    queue.publish("later", "xyz", delay_s=3_600)
    queue.respond("nack", queue.take(len(KEYS))[:2])
    assert queue.pull() == []
    assert (queue.stat("backlog"), queue.stat("due")) == (len(KEYS) + 3, len(KEYS) - 2)
    name = 'sprawl_subscription_due_messages{subscription="due"}'

    def gauge():
        texts = [
            httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}).text
            for node in cluster
        ]
        lines = [line for text in texts for line in text.splitlines() if line.startswith(name)]
        return sum(int(line.split()[-1]) for line in lines)

    until(lambda: gauge() == len(KEYS) - 2, "the gauge is updated")
    # No pull reaches these.
    queue.publish("unread", "uvw", delay_s=3_600)
    queue.publish("unread", "uv")
    until(lambda: gauge() == len(KEYS), "the gauge omits the unread delays")


def test_a_pull_returns_idempotency_keys(nodes):
    node = nodes.start("n0")
    call(node, "PUT", "topics/jobs", partitions=1)
    call(node, "PUT", "subscriptions/jobs", topics=["jobs"], lease_s=600)
    store(node, "jobs", "job", headers={"Idempotency-Key": "k"})
    (message,) = call(node, "POST", "subscriptions/jobs:pull", wait_s=30).json()["messages"]
    assert message["original_idempotency_key"] == "k"
