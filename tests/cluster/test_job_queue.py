"""Cancellation, acknowledged retention, dead-letter depth, rate limits and schedules on four nodes."""

import asyncio
from contextlib import closing

import pytest

from sprawl._native import slot_of
from tests.support.api import jobs, running_jobs, stopping_workers
from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("jobs"))) as nodes:
        started = start_sharded(nodes, 4, SPRAWL_ENABLE_AI="false")
        yield started
        for node in started:
            assert "Traceback" not in node.log.read_text()


@pytest.mark.parametrize(
    "scenario",
    [
        jobs.cancel_in_every_state,
        jobs.cancel_in_one_subscription,
        jobs.remove_what_all_subscriptions_settled,
        jobs.deliver_the_backlog_by_default,
        jobs.count_unhandled_dead_letters,
        jobs.list_schedules,
        *running_jobs.SCENARIOS,
        jobs.pause_and_run_a_schedule,
    ],
)
def test_scenario(cluster, scenario):
    scenario(cluster[1], scenario.__name__)


@pytest.mark.parametrize("index", range(4))
def test_a_busy_worker_learns_of_cancellations_on_any_node(cluster, index):
    urls = cluster[index].url, cluster[index - 1].url
    asyncio.run(stopping_workers.cancel_busy_handlers(*urls, f"busy-{index}"))


def test_consumers_share_the_rate(cluster):
    jobs.share_a_rate(cluster, "rate")


def test_schedule_publishes_each_occurrence(cluster):
    jobs.publish_on_schedule(cluster, "tick")


def test_state_survives_a_failover_and_the_return_of_the_slots(cluster):
    *survivors, victim = cluster
    node, rows = survivors[0], slot_rows(victim)

    def name_led_by(leader, prefix):
        names = (f"{prefix}-{number}" for number in range(1_000))
        return next(name for name in names if rows[slot_of(name, 0)]["leader"] == leader.name)

    # One schedule loses its owner, and the other the leader of its topic.
    lost, kept = name_led_by(victim, "tick"), name_led_by(node, "tick")
    for name, topic in ((lost, kept), (kept, lost)):
        call(node, "PUT", f"schedules/{name}", topic=topic, every_s=1, missed="all")
    topic = name_led_by(victim, "jobs")
    call(node, "PUT", f"topics/{topic}", retention={"acknowledged": True})
    queue = Queue(node, name_led_by(node, "worker"), topics=[topic])
    idle = Queue(node, name_led_by(node, "idle"), topics=[topic])
    cancelled, _ = (jobs.publish(node, topic, payload) for payload in ("cancelled", "kept"))
    assert jobs.cancel(node, cancelled)[0]
    assert [one["payload"] for one in idle.take(1)] == ["kept"]
    until(lambda: jobs.occurrences(node, kept))

    victim.kill()
    published = ask(node, f"/v1/schedules/{lost}")["published"]
    (message,) = queue.take(1)
    assert message["payload"] == "kept"
    queue.respond("ack", [message])
    until(lambda: ask(node, f"/v1/schedules/{lost}")["published"] >= published + 3)
    # The failover can lose the idle consumer's position after the cancelled message.
    assert {one["payload"] for one in idle.pull(wait_s=1)} <= {"kept"}
    until(lambda: payloads(node, topic) == ["kept"], "only the cancelled message is removed")
    call(node, "DELETE", f"subscriptions/{idle.name}")
    until(lambda: payloads(node, topic) == [])

    victim.spawn()
    until_settled(cluster)
    for name, topic in ((lost, kept), (kept, lost)):
        count = len(jobs.occurrences(node, topic)) + 2
        until(lambda topic=topic, count=count: len(jobs.occurrences(node, topic)) >= count)
        call(victim, "DELETE", f"schedules/{name}")
        jobs.assert_consecutive(jobs.occurrences(node, topic))
    assert (queue.stat("lost"), queue.stat("backlog")) == (0, 0)
