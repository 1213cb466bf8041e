"""A pending delay under a retention limit, and the settings that change retention."""

import pytest

from tests.support.api import jobs
from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue
from tests.support.api.tiers import publish_lines
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture
def broker(tmp_path):
    with NodeProcess(tmp_path / "data", tmp_path / "log") as node:
        node.start()
        yield node
        assert "Traceback" not in node.log.read_text()


def start_offset(node, topic):
    return ask(node, f"/v1/topics/{topic}")["partitions"][0]["low_offset"]


def count_for_a_new_subscription(node):
    """Return how many of the due messages in the topic ``jobs`` have not been removed."""
    reader = Queue(node, "late", topics=["jobs"])
    count = 0
    while messages := reader.pull(max=1_000, wait_s=0.5):
        count += len(messages)
    call(node, "DELETE", f"subscriptions/{reader.name}")
    return count


def test_offsets_that_crashes_have_skipped_do_not_count_towards_a_limit(broker):
    call(broker, "PUT", "topics/jobs", durability="memory")
    queue = Queue(broker, "worker", topics=["jobs"])
    jobs.publish(broker, "jobs", "far", delay_s=30 * 86_400)
    for count in (40, 3, 3):
        for number in range(count):
            jobs.publish(broker, "jobs", str(number))
        # This write is synced, and with it the earlier messages.
        jobs.publish(broker, "synced", "synced")
        broker.kill()
        broker.start()
    jobs.publish(broker, "jobs", "last")
    queue.respond("ack", queue.take(47))
    call(broker, "PUT", "topics/jobs", retention={"count": 20})
    until(lambda: count_for_a_new_subscription(broker) < 47, interval_s=2)
    assert count_for_a_new_subscription(broker) == 20


def test_finished_jobs_behind_a_far_delay_are_removed_down_to_the_limit(broker):
    call(broker, "PUT", "topics/jobs", retention={"count": 10})
    queue = Queue(broker, "worker", topics=["jobs"])
    job = jobs.publish(broker, "jobs", "far", delay_s=30 * 86_400)
    publish_lines(broker, "jobs", [{"payload": str(number)} for number in range(100)])
    queue.respond("ack", queue.take(100))
    until(lambda: count_for_a_new_subscription(broker) == 10, interval_s=2)
    call(broker, "POST", f"messages/{job}:promote")
    assert ([one["payload"] for one in queue.take(1)], queue.stat("lost")) == (["far"], 0)


def test_a_hold_survives_the_checkpoint_of_its_window(broker):
    call(broker, "PUT", "topics/jobs", retention={"count": 1})
    jobs.publish(broker, "jobs", "old")
    jobs.publish(broker, "jobs", "far", delay_s=86_400)
    assert ctl(broker, "tier", "compact").returncode == 0
    broker.stop()
    broker.start()
    for _ in range(3):
        jobs.publish(broker, "jobs", "new")
    call(broker, "PUT", "topics/probe", retention={"age_s": 1})
    jobs.publish(broker, "probe", "probe")
    until(lambda: start_offset(broker, "probe") == 1)
    assert payloads(broker, "jobs") == ["far", "new", "new", "new"]


def test_doctor_names_a_schedule_that_cannot_publish(broker):
    call(broker, "PUT", "schedules/large", topic="large", payload="12345", every_s=1)
    call(broker, "PUT", "topics/large", max_message_bytes=1)
    until(lambda: ask(broker, "/v1/schedules/large")["error"])
    done = ctl(broker, "doctor")
    assert (done.returncode, "schedule large cannot publish: " in done.stdout) == (0, True), done
