"""Delayed, retried and held jobs that have left memory are read singly, and never unverified."""

import random
import re
from pathlib import Path

import pytest

from sprawl.client import Client
from tests.support.api.backups import move_to
from tests.support.api.queues import Queue
from tests.support.api.tiers import publish_lines, to_disk
from tests.support.cloud.queries import settings_of
from tests.support.polling import until
from tests.support.storage.payloads import flip_text

pytestmark = pytest.mark.medium

COUNT = 8_000
PAYLOAD_BYTES = 1_000
# A few passes over the jobs. Preparing a spare log file also counts as reading 64 MiB.
READ_BYTES_MAX = 6 * COUNT * PAYLOAD_BYTES + (64 << 20)


def payload_of(offset):
    return f"job {offset:06} ".ljust(PAYLOAD_BYTES, "abcdefgh"[offset % 8])


def publish(queue, fields_of):
    for first in range(0, COUNT, 2_000):
        jobs = [{"payload": payload_of(at), **fields_of(at)} for at in range(first, first + 2_000)]
        publish_lines(queue.node, queue.name, jobs)


def bytes_read(node):
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{node.pid}/io").read_text())[1])


def take_all(queue, count, pull_max=100):
    """Acknowledge ``count`` jobs and return their offsets."""
    offsets = []

    def is_done():
        while messages := queue.pull(max=pull_max):
            assert all(one["payload"] == payload_of(one["offset"]) for one in messages)
            queue.respond("ack", messages)
            offsets.extend(one["offset"] for one in messages)
        return len(offsets) >= count

    until(is_done, f"{count} jobs arrive")
    return offsets


def skewed_key(offset):
    return f"key-{int(300 * random.Random(offset).random() ** 1.7)}"


def assert_in_key_order(offsets):
    assert sorted(offsets, key=skewed_key) == sorted(range(COUNT), key=skewed_key)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
def test_random_delays_read_the_log_a_few_times(start, restarts):
    queue = Queue(node := start(), "jobs")
    publish(queue, lambda at: {"delay_s": random.Random(at).uniform(0.5, 2.5)})
    to_disk(node, "jobs")
    done = take_all(queue, 1) if restarts else []
    if restarts:
        node.stop()
        node.start()
    before = bytes_read(node)
    done += take_all(queue, COUNT - len(done), pull_max=20)
    assert sorted(done) == list(range(COUNT))
    assert bytes_read(node) - before < READ_BYTES_MAX


@pytest.mark.long
@pytest.mark.parametrize("fair", [False, True])
def test_skewed_keys_read_the_log_a_few_times(start, fair):
    queue = Queue(node := start(), "jobs", fair=fair)
    publish(queue, lambda at: {"key": skewed_key(at)})
    to_disk(node, "jobs")
    before = bytes_read(node)
    assert_in_key_order(take_all(queue, COUNT))
    assert bytes_read(node) - before < READ_BYTES_MAX


@pytest.mark.long
@pytest.mark.parametrize("tier", ["memory", "disk", "cloud"])
async def test_compressed_and_uploaded_batches_are_read_for_many_jobs(start, tmp_path, tier):
    node = start(**settings_of(tmp_path / "objects"))
    queue = Queue(node, "jobs", fair=True, order="none")
    async with Client(node.url) as client, client.producer(compression="lz4") as producer:
        for at in range(COUNT):
            await producer.publish("jobs", payload_of(at), key=skewed_key(at))
    # The scan indexes what it can, and the move then invalidates those positions.
    done = [message["offset"] for message in queue.take(1)]
    if tier != "memory":
        move_to(tier, node, "jobs")
    before = bytes_read(node)
    assert_in_key_order(done + take_all(queue, COUNT - 1))
    assert bytes_read(node) - before < READ_BYTES_MAX


@pytest.mark.long
def test_indexed_jobs_are_found_after_their_upload(start, tmp_path):
    queue = Queue(node := start(**settings_of(tmp_path / "objects")), "jobs")
    publish(queue, lambda at: {"key": f"key-{at % 100}"})
    running = queue.take(100)
    until(lambda: queue.pull() == [] and queue.stat("held") == COUNT - 100, "all jobs are scanned")
    move_to("cloud", node, "jobs")
    queue.respond("ack", running)
    assert sorted(take_all(queue, COUNT - 100)) == list(range(100, COUNT))


def test_a_job_that_is_corrupt_on_disk_is_not_delivered(start):
    queue = Queue(node := start(), "jobs")
    publish(queue, lambda at: {"key": f"key-{at % 100}"})
    running = queue.take(100)
    until(lambda: queue.pull() == [] and queue.stat("held") == COUNT - 100, "all jobs are scanned")
    to_disk(node, "jobs")
    flip_text(node.directory, b"job 005000 ")
    queue.respond("ack", running)
    done = []
    until(lambda: done.extend(take_all(queue, 0)) or not queue.stat("backlog"), "the queue drains")
    assert 5_000 not in done
    assert len(set(done)) == len(done) == COUNT - 100 - queue.stat("lost")
    assert 1 <= queue.stat("lost") <= 500
