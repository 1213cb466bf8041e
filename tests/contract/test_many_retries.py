"""Tens of thousands of nacked messages do not block new ones, and survive a crash."""

import random
import time

import pytest

from sprawl.delivery.state.records import key_in_slot, slot_of_subscription
from sprawl.limits import DISK_VALUE_BYTES_MAX
from sprawl.log.store.log_store import first_states
from tests.contract.test_cloud_tier import settings_of, to_cloud
from tests.contract.test_queue_combinations import Queue
from tests.contract.tier_calls import WAIT_S, ask, publish_lines, to_disk

HOUR_S = 3600
STEP = 1000


def lease(queue, count):
    messages = []
    while len(messages) < count:
        more = queue.pull(max=count - len(messages), wait_s=WAIT_S / 2)
        assert more, f"received only {len(messages)} of {count} messages"
        messages += more
    return messages


def fail_jobs(queue, count, delay_s):
    """Publish jobs, ack a tenth and nack the rest. Return the earliest retry time by offset.

    Random TTLs shorten a delay of over an hour, which gives each job its own retry time.
    """
    due = {}
    for first in range(0, count, STEP):
        rng = random.Random(first)
        jobs = [
            {"payload": "job", "key": str(first + n), "ttl_s": rng.randrange(HOUR_S, 12 * HOUR_S)}
            for n in range(STEP)
        ]
        publish_lines(queue.node, queue.name, jobs)
        messages = lease(queue, STEP)
        rng.shuffle(messages)
        done, failed = messages[: STEP // 10], messages[STEP // 10 :]
        due |= dict.fromkeys((message["offset"] for message in failed), time.time() + delay_s)
        queue.respond("nack", failed, delay_s=delay_s)
        queue.respond("ack", done)
    return due


def check_only_new_jobs_arrive(queue, waiting):
    queue.publish("new")
    messages = lease(queue, 1)
    assert [message["payload"] for message in messages + queue.pull()] == ["new"]
    queue.respond("ack", messages)
    stats = ask(queue.node, queue.path)
    assert (stats["waiting"], stats["backlog"], stats["lost"]) == (waiting, waiting, 0)


def test_retries_do_not_block_new_jobs(node):
    queue = Queue(node, "many-retries")
    check_only_new_jobs_arrive(queue, len(fail_jobs(queue, 6000, HOUR_S)))


@pytest.mark.long
def test_every_retry_returns_once_after_a_crash(start):
    node = start()
    queue = Queue(node, "jobs")
    due = fail_jobs(queue, 56_000, 90)
    check_only_new_jobs_arrive(queue, len(due))
    to_disk(node, "jobs")
    node.kill()
    node.start()
    check_only_new_jobs_arrive(queue, len(due))
    deadline = max(due.values()) + 300
    while due:
        assert time.time() < deadline, f"{len(due)} retries did not return"
        if messages := queue.pull(max=STEP, wait_s=5):
            assert time.time() >= max(due.pop(message["offset"]) for message in messages) - 0.01
            assert {message["attempt"] for message in messages} == {2}
            queue.respond("ack", messages)
    check_only_new_jobs_arrive(queue, 0)


@pytest.mark.long
def test_a_large_progress_record_survives_checkpoints_and_uploads(start, tmp_path_factory):
    node = start(**settings_of(f"file://{tmp_path_factory.mktemp('objects')}", "bucket"))
    queue = Queue(node, "jobs")
    count = len(fail_jobs(queue, 56_000, 12 * HOUR_S))
    for move in (lambda *_: None, to_disk, to_cloud):
        move(node, "jobs")
        node.kill()
        node.start()
        check_only_new_jobs_arrive(queue, count)
    assert node.stop() == 0
    prefix = b"sub:" + key_in_slot(slot_of_subscription("jobs"))
    (state,) = filter(None, first_states(node.directory, [b"sub:p", prefix + b"p"]))
    assert len(state[1]) > DISK_VALUE_BYTES_MAX
