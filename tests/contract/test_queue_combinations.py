"""Queue features in combination, on a real node that does not create topics automatically."""

import subprocess
import sys

import pytest

from sprawl.client.sync import Client
from sprawl.limits import REASON_LENGTH_MAX
from tests.support.api.queues import (
    KEYS,
    Queue,
    broker,
    check_delivered_in_rounds,
    check_missing_dead_letter_topic,
    payloads,
)
from tests.support.api.tiers import WAIT_S, post, publish_lines, put
from tests.support.polling import until

__all__ = ["broker"]  # fixtures

HOPS_MAX = 16
WORKER = """
import os, signal, sys
from sprawl.client.sync import Client

url, name = sys.argv[1:]
with Client(url) as client, client.subscription(name) as jobs:
    for job in jobs:
        with job:
            if job.key == b"a":
                if name == "killed":
                    os.kill(os.getpid(), signal.SIGKILL)
                raise ValueError("poison")
"""


@pytest.mark.medium
@pytest.mark.parametrize("crash", ["raises", pytest.param("killed", marks=pytest.mark.long)])
def test_only_the_message_that_crashes_the_worker_is_dead_lettered(broker, crash):
    queue = Queue(broker, crash, max_attempts=3, lease_s=1, retry=[0])
    queue.publish("job", "abcdef")
    # The first crash is refunded, because the broker was not told that the job had started.
    for _ in range(4 if crash == "killed" else 3):
        command = [sys.executable, "-c", WORKER, broker.url, crash]
        worker = subprocess.run(command, capture_output=True, timeout=WAIT_S, check=False)
        assert worker.returncode == -9 or b"ValueError: poison" in worker.stderr
    until(lambda: queue.stat("dead_letters"), "the poison message is dead")
    while queue.stat("backlog"):
        queue.respond("ack", queue.pull(wait_s=10, lease_s=60))
    (letter,) = queue.dead_letters()
    assert (letter["key"], letter["headers"]["dead-letter-attempts"]) == ("a", "3")


@pytest.mark.parametrize("verb", ["term", "nack"])
def test_a_long_reason_is_truncated(broker, verb):
    queue = Queue(broker, verb, max_attempts=1)
    queue.publish("job")
    reason = "Traceback:\n" + "🙂" * 20_000
    queue.respond(verb, queue.pull(), reason=reason)
    (letter,) = queue.dead_letters()
    assert letter["headers"]["dead-letter-reason"] == reason[:REASON_LENGTH_MAX]


def test_a_missing_dead_letter_topic_is_created(broker):
    check_missing_dead_letter_topic(broker, "default")
    check_missing_dead_letter_topic(broker, "named", dead_letter="failures")


@pytest.mark.medium
def test_a_rejected_dead_letter_is_logged_once_and_stored_later(broker):
    put(broker, "large.dead", max_message_bytes=10)
    queue = Queue(broker, "large")
    queue.publish("x" * 100)
    queue.respond("term", queue.pull())
    for _ in range(2):
        # A seek first tries to store the dead letters. This one moves no partition.
        post(broker, f"{queue.path}:seek", {"offsets": []}).raise_for_status()
    put(broker, "large.dead", max_message_bytes=1_000)
    assert len(queue.dead_letters()) == 1
    assert broker.log.read_text().count("was rejected by topic large.dead") == 1


@pytest.mark.parametrize("count", [2, pytest.param(5, marks=pytest.mark.long)])
def test_overlapping_subscriptions_stop_forwarding_and_keep_the_message(broker, count):
    put(broker, f"x{count}.in")
    queues = [Queue(broker, f"x{count}.s{at}", topics=[f"x{count}.>"]) for at in range(count)]
    publish_lines(broker, f"x{count}.in", [{"payload": "job"}])
    for _ in range(20):
        batches = [(queue, batch) for queue in queues if (batch := queue.pull())]
        for queue, batch in batches:
            queue.respond("term", batch)
        letters = [queue.dead_letters() for queue in queues]
        if not batches:
            break
    assert not batches
    assert all(1 <= len(stored) <= count + 1 for stored in letters)


def test_a_chain_of_dead_letter_topics_ends(broker):
    queue = Queue(broker, "chain")
    for hops in (HOPS_MAX - 1, HOPS_MAX):
        path = ",".join(f"t{at}" for at in range(hops))
        queue.publish(
            str(hops),
            [str(hops)],
            headers={"dead-letter-path": path, "dead-letter-root": str(hops)},
        )
    queue.respond("term", queue.pull())
    assert payloads(queue.dead_letters()) == [str(HOPS_MAX - 1)]


def test_a_republished_dead_letter_is_dead_lettered_again(broker):
    queue, headers = Queue(broker, "redrive"), {}
    for count in range(1, 4):
        queue.publish("job", headers=headers)
        queue.respond("term", queue.pull())
        letters = queue.dead_letters()
        assert len(letters) == count
        headers = letters[-1]["headers"]
        assert "dead-letter-path" not in headers


@pytest.mark.medium
def test_an_expired_message_does_not_block_its_key_for_the_retry_delay(broker):
    queue = Queue(broker, "ttl")
    queue.publish("first", ttl_s=2)
    first = queue.pull()
    queue.publish("second")
    queue.respond("nack", first, delay_s=600)
    assert payloads(queue.pull(wait_s=20)) == ["second"]
    assert (queue.stat("delayed"), queue.stat("lost")) == (0, 1)


def test_order_holds_for_a_producer_that_learns_of_growth_late(broker):
    queue = Queue(broker, "late")
    with Client(broker.url) as client, client.producer() as producer:
        for payload in (b"1", b"2"):
            for key in KEYS:
                producer.publish("late", payload, key=key.encode())
            producer.flush()
            put(broker, "late", partitions=4)
    queue.publish("3", KEYS)
    check_delivered_in_rounds(queue, "123")


@pytest.mark.medium
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_key_order_across_growth_survives_a_restart(start, end):
    node = start()
    queue = Queue(node, "jobs")
    leased = []
    for count in (1, 3, 4):
        put(node, "jobs", partitions=count, durability="disk")
        queue.publish(str(count), KEYS)
        leased += queue.pull()
        assert payloads(leased) == ["1"] * len(KEYS)
    getattr(node, end)()
    node.start()
    queue.respond("nack", leased, delay_s=0)
    check_delivered_in_rounds(queue, "134")
