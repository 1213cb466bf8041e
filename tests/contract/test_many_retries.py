"""Tens of thousands of nacked messages do not block new ones, and survive a crash."""

import time

import pytest

from sprawl.delivery.state.records import key_in_slot, slot_of_subscription
from sprawl.log.store.state_store import first_states
from tests.support.api.queues import Queue
from tests.support.api.retries import HOUR_S, STEP, check_only_new_jobs_arrive, fail_jobs
from tests.support.api.tiers import to_disk
from tests.support.cloud.tier import settings_of, to_cloud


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
def test_progress_pages_survive_checkpoints_and_uploads(start, tmp_path_factory):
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
    (record,) = filter(None, first_states(node.directory, [b"sub:p", prefix + b"p"]))
    assert len(record[1]) < 1024
    assert any(first_states(node.directory, [b"sub:P", prefix + b"P"]))
