"""Limits wait for retries and dead letters, and for nothing else, on one node and on four."""

import time
from contextlib import closing
from itertools import count

import httpx
import pytest

from tests.support.api import jobs
from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue, fail
from tests.support.api.tiers import publish_lines, to_disk
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

DAY_S = 86_400

pytestmark = pytest.mark.long
reader_numbers = count()


@pytest.fixture(scope="module", params=[1, 4])
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("holds"), no_failover=True)) as nodes:
        yield [nodes.start("n0")] if request.param == 1 else start_sharded(nodes, 4)
        for one in nodes.all:
            assert "Traceback" not in one.log.read_text()


@pytest.fixture
def node(cluster):
    return cluster[-1]


def make_queue(node, topic, retention, **config):
    call(node, "PUT", f"topics/{topic}", retention=retention)
    return Queue(node, f"{topic}-worker", **{"topics": [topic], "order": "none", **config})


def add(node, topic, *values):
    for value in values:
        jobs.publish(node, topic, value)


def kept(node, topic):
    """Return what a new subscription gets. Unlike a read, it skips the settled ranges at once."""
    reader = Queue(node, f"reader-{next(reader_numbers)}", topics=[topic], order="none")
    found = [one["payload"] for one in reader.pull(max=1_000)]
    call(node, "DELETE", f"subscriptions/{reader.name}")
    return found


def wait_until_kept(node, topic, expected):
    until(lambda: kept(node, topic) == expected, f"{topic} keeps {expected}", interval_s=2)


@pytest.mark.parametrize("is_pattern", [False, True])
def test_a_count_limit_keeps_a_retry_and_removes_the_finished_jobs_behind_it(node, is_pattern):
    topic = f"count-{is_pattern}.jobs"
    topics = [topic.replace(".jobs", ".*") if is_pattern else topic]
    queue = make_queue(node, topic, {"count": 2}, topics=topics)
    job = jobs.publish(node, topic, "retried")
    queue.respond("nack", queue.take(1), delay_s=DAY_S)
    add(node, topic, *"abcd")
    queue.respond("ack", queue.take(4))
    wait_until_kept(node, topic, ["retried", "c", "d"])
    call(node, "POST", f"messages/{job}:promote")
    (message,) = queue.take(1)
    assert (message["payload"], message["attempt"], queue.stat("lost")) == ("retried", 2, 0)
    queue.respond("ack", [message])
    until(lambda: payloads(node, topic) == ["c", "d"])


def test_an_age_limit_keeps_a_retry_and_removes_the_finished_jobs_behind_it(node):
    queue = make_queue(node, "aged", {})
    add(node, "aged", "retried", "a", "b")
    first, *others = queue.take(3)
    queue.respond("nack", [first], delay_s=DAY_S)
    queue.respond("ack", others)
    call(node, "PUT", "topics/aged", retention={"age_s": 1})
    wait_until_kept(node, "aged", ["retried"])
    assert (queue.stat("lost"), queue.stat("backlog")) == (0, 1)
    assert (queue.stat("diagnosis"), queue.stat("time_to_loss_s")) == (None, None)


def test_a_finished_retry_keeps_nothing_for_a_slower_subscription(node):
    queue = make_queue(node, "shared", {"count": 1})
    Queue(node, "shared-abandoned", topics=["shared"])
    add(node, "shared", "retried")
    queue.respond("nack", queue.take(1), delay_s=0.1)
    queue.respond("ack", queue.take(1))
    add(node, "shared", "a", "b")
    until(lambda: payloads(node, "shared") == ["b"])


@pytest.mark.parametrize("holds", [False, True])
def test_a_limit_makes_a_job_without_a_last_attempt_a_dead_letter(node, holds):
    topic = f"endless-{holds}"
    queue = make_queue(node, topic, {"count": 1}, max_attempts=0, hold_retention=holds)
    add(node, topic, "retried")
    queue.respond("nack", queue.take(1), delay_s=DAY_S)
    add(node, topic, "a", "b")
    queue.respond("ack", queue.take(2))
    if holds:
        time.sleep(3)  # The leader checks the limits every second.
    else:
        wait_until_kept(node, topic, ["retried", "b"])
    assert (queue.stat("delayed"), queue.stat("lost")) == (1, 0)
    queue.call("retry")
    queue.respond("nack", queue.take(1), delay_s=DAY_S)
    if holds:
        assert (queue.stat("delayed"), queue.stat("dead_letters")) == (1, 0)
    else:
        until(lambda: payloads(node, topic) == ["b"])
        assert [one["payload"] for one in queue.dead_letters()] == ["retried"]
        assert queue.stat("lost") == 0


def test_a_limit_waits_until_a_dead_letter_is_stored(node):
    call(node, "PUT", "topics/rejecting", max_message_bytes=1)
    queue = make_queue(node, "doomed", {"count": 1}, dead_letter="rejecting")
    add(node, "doomed", "failed")
    queue.respond("term", queue.take(1))
    add(node, "doomed", "a", "b")
    queue.respond("ack", queue.take(2))
    wait_until_kept(node, "doomed", ["failed", "b"])
    call(node, "PUT", "topics/rejecting", max_message_bytes=1_000)
    until(lambda: payloads(node, "doomed") == ["b"])
    assert payloads(node, "rejecting") == ["failed"]
    assert (queue.stat("dead_letters"), queue.stat("lost")) == (1, 0)


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_size_limit_behind_a_delay_removes_no_more_than_it_must(node, is_on_disk):
    topic, small = f"sized-{is_on_disk}", [f"small-{number}" for number in range(20)]
    queue = make_queue(node, topic, {})
    jobs.publish(node, topic, "far", delay_s=DAY_S)
    large = [letter * 50_000 for letter in "abcd"]
    add(node, topic, *large, *small)
    queue.respond("ack", queue.take(24))
    if is_on_disk:
        to_disk(node, topic)
    # By the average size, this limit would keep only two messages.
    call(node, "PUT", f"topics/{topic}", retention={"bytes": 20_000})
    wait_until_kept(node, topic, [large[-1], *small])


def test_a_purged_delay_holds_nothing(node):
    call(node, "PUT", "topics/purged", retention={"count": 1})
    jobs.publish(node, "purged", "far", delay_s=DAY_S)
    add(node, "purged", "a")
    call(node, "POST", "topics/purged:purge", below=[1])
    add(node, "purged", "b", "c")
    until(lambda: payloads(node, "purged") == ["c"])


def test_a_purge_leaves_the_hold_of_a_later_delay(node):
    call(node, "PUT", "topics/partly", retention={"count": 1})
    jobs.publish(node, "partly", "first", delay_s=2 * DAY_S)
    jobs.publish(node, "partly", "second", delay_s=DAY_S)
    call(node, "POST", "topics/partly:purge", below=[1])
    time.sleep(2.5)
    add(node, "partly", "a", "b")
    assert payloads(node, "partly") == ["second", "a", "b"]


def test_holds_and_their_release_survive_a_crash(nodes):
    node = nodes.start("alone")
    queue = make_queue(node, "retried", {"count": 1})
    add(node, "retried", "job")
    queue.respond("nack", queue.take(1), delay_s=DAY_S)
    call(node, "PUT", "topics/purged", retention={"count": 1})
    jobs.publish(node, "purged", "far", delay_s=DAY_S)
    call(node, "POST", "topics/purged:purge")
    add(node, "purged", "a", "b")
    until(lambda: payloads(node, "purged") == ["b"])
    add(node, "purged", "c")
    node.kill()
    node.start()
    for topic in ("retried", "purged"):
        add(node, topic, "d", "e")
    until(lambda: payloads(node, "purged") == ["e"])
    assert payloads(node, "retried") == ["job", "d", "e"]


def test_hold_retention_follows_acks_after_a_restart_without_a_pull(nodes):
    node = nodes.start("alone")
    queue = make_queue(node, "held", {"count": 1}, hold_retention=True, lease_s=600, order="key")
    publish_lines(node, "held", [{"payload": key, "key": key} for key in "abc"])
    leased = queue.take(3)
    node.stop()
    node.start()
    queue.respond("ack", leased)
    until(lambda: ask(node, "/v1/topics/held")["partitions"][0]["low_offset"] == 2)
    assert (queue.stat("lost"), queue.stat("backlog")) == (0, 0)


def test_redriven_copies_are_removed_across_the_offsets_that_a_crash_skips(nodes):
    node = nodes.start("alone")
    queue = make_queue(node, "copied", {})

    def redrive_one():
        add(node, "copied", "job")
        fail(queue, queue.take(1))
        queue.call("redrive")
        return queue.take(1)

    (first,) = redrive_one()
    queue.respond("nack", [first], delay_s=DAY_S)
    node.kill()
    node.start()
    queue.respond("ack", redrive_one())
    jobs.cancel(node, first["id"])
    until(lambda: httpx.get(f"{node.url}/v1/messages/{first['id']}").status_code == 410)
    assert jobs.states(node, first["headers"]["redrive-origin"]) == ["cancelled"]
