"""Delayed delivery on three nodes: remote shards and failover."""

import httpx
import pytest

from tests.support.api.calls import ask
from tests.support.api.delays import HOUR_S, labeled, receive
from tests.support.api.queues import Queue
from tests.support.api.retries import check_only_new_jobs_arrive, fail_jobs
from tests.support.api.tiers import WAIT_S, publish_lines, put
from tests.support.nodes.three_nodes import start_spread, topic_of
from tests.support.polling import until

pytestmark = pytest.mark.long


def leaders(node):
    return {row["leader"] for row in ask(node, "/v1/slots")["slots"]}


def test_pending_messages_survive_the_loss_of_their_leader(nodes):
    one, two, three = start_spread(nodes).values()
    topic = topic_of("two", "jobs")
    put(one, topic)
    queue = Queue(one, topic_of("three", "work"), topics=[topic])
    delays = (HOUR_S, 15, 1, 0)
    publish_lines(one, topic, [{"payload": str(s), **labeled(delay_s=s)} for s in delays] * 5)
    received = receive(queue, 10)
    two.kill()
    until(lambda: leaders(one) | leaders(three) <= {"one", "three"})
    assert sorted(received + receive(queue, 5)) == sorted(["0", "1", "15"] * 5)
    assert (queue.pull(), queue.stat("delayed"), queue.stat("backlog")) == ([], 5, 5)


def due_gauge(survivors, queue):
    """Sum the series of an autoscaler's query. Unlike a description, it reaches no shard."""
    series = f'sprawl_subscription_due_messages{{subscription="{queue.name}"}} '
    pages = (
        httpx.get(f"{one.url}/metrics", headers={"Accept": "text/plain"}, timeout=WAIT_S).text
        for one in survivors
    )
    lines = (line for page in pages for line in page.splitlines())
    return sum(float(line.removeprefix(series)) for line in lines if line.startswith(series))


@pytest.mark.parametrize(("owner", "lost"), [("three", "two"), ("three", "three"), ("two", "two")])
def test_only_due_jobs_count_as_due_after_a_failover_without_a_pull(nodes, owner, lost):
    members = start_spread(nodes)
    one, topic = members["one"], topic_of("two", "jobs")
    put(one, topic)
    queue = Queue(one, topic_of(owner, "work"), topics=[topic])
    lines = [{"payload": "job", "delay_s": delay_s} for delay_s in [HOUR_S] * 500 + [12] * 2]
    publish_lines(one, topic, lines)
    assert queue.pull() == []
    members.pop(lost).kill()
    until(lambda: set().union(*map(leaders, members.values())) <= members.keys())
    due = until(lambda: (now := due_gauge(members.values(), queue)) > 1 and now, interval_s=0.5)
    assert due == 2
    assert [queue.stat(name) for name in ("due", "delayed", "waiting")] == [2, 500, 2]


def test_a_large_progress_record_survives_the_loss_of_its_leader(nodes):
    one, two, three = start_spread(nodes).values()
    queue = Queue(one, topic_of("two", "jobs"), hold_retention=True)
    count = len(fail_jobs(queue, 56_000, 12 * HOUR_S))
    two.kill()
    until(lambda: leaders(one) | leaders(three) <= {"one", "three"})
    check_only_new_jobs_arrive(queue, count)
