"""Delayed delivery on three nodes: remote shards and failover."""

import pytest

from tests.support.api.calls import ask
from tests.support.api.delays import HOUR_S, labeled, receive
from tests.support.api.queues import Queue
from tests.support.api.retries import check_only_new_jobs_arrive, fail_jobs
from tests.support.api.tiers import publish_lines, put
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


def test_a_large_progress_record_survives_the_loss_of_its_leader(nodes):
    one, two, three = start_spread(nodes).values()
    queue = Queue(one, topic_of("two", "jobs"), hold_retention=True)
    count = len(fail_jobs(queue, 56_000, 12 * HOUR_S))
    two.kill()
    until(lambda: leaders(one) | leaders(three) <= {"one", "three"})
    check_only_new_jobs_arrive(queue, count)
