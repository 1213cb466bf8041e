"""Acknowledged retention, cancellations and schedules in a backup and in the cloud tier."""

import time

import pytest

from tests.support.api import jobs
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, call, payloads
from tests.support.api.queues import Queue
from tests.support.api.tiers import to_disk
from tests.support.cloud.tier import cloud, minio_place, node_in_directory, restored, to_cloud
from tests.support.polling import until

__all__ = ["cloud", "minio_place"]  # fixtures

pytestmark = pytest.mark.long

# A cancelled message is removed only once a pull has passed it.
_PAYLOADS = ("cancelled first", "done", "waiting", "cancelled", "delayed", "cancelled later")


class Workload:
    """A queue with acknowledged retention that has one job for each of ``_PAYLOADS``."""

    def __init__(self, node):
        call(node, "PUT", "topics/jobs", retention={"acknowledged": True})
        self.queue = Queue(node, "jobs", topics=["jobs"])
        self.ids = {
            one: jobs.publish(node, "jobs", one, **({"delay_s": 3600} if one == "delayed" else {}))
            for one in _PAYLOADS
        }

    def settle_some_and_schedule(self):
        node = self.queue.node
        for payload in ("cancelled first", "cancelled", "delayed"):
            assert jobs.cancel(node, self.ids[payload]) == (True, {"jobs": "cancelled"})
        self.queue.respond("ack", self.queue.take(1))
        until(lambda: payloads(node, "jobs") == list(_PAYLOADS[2:]), "the prefix is removed")
        call(node, "PUT", "schedules/tick", topic="ticks", every_s=1, missed="all")
        until(lambda: len(jobs.occurrences(node, "ticks")) >= 2)

    def check_restored(self, node):
        queue, restored_s = self.queue, time.time()
        queue.node = node
        until(lambda: payloads(node, "jobs") == list(_PAYLOADS[2:]), "only the prefix is removed")
        for payload in ("cancelled", "delayed"):
            assert jobs.states(node, self.ids[payload]) == ["cancelled"]
        assert jobs.cancel(node, self.ids["cancelled later"]) == (True, {"jobs": "cancelled"})
        (waiting,) = queue.take(1)
        assert (waiting["payload"], queue.pull()) == ("waiting", [])
        queue.respond("ack", [waiting])
        until(lambda: payloads(node, "jobs") == [], "the rest is removed")
        assert (queue.stat("backlog"), queue.stat("lost")) == (0, 0)
        until(lambda: jobs.occurrences(node, "ticks")[-1] > restored_s, "the schedule resumes")
        jobs.assert_consecutive(jobs.occurrences(node, "ticks"))


def test_job_queue_continues_from_a_backup(start, tmp_path):
    node = start()
    workload = Workload(node)
    workload.settle_some_and_schedule()
    create_backup(node, tmp_path / "backup")
    assert jobs.cancel(node, workload.ids["waiting"])[0], "a change after the backup"
    assert node.stop() == 0
    with node_in_directory(node, tmp_path / "restored") as new:
        workload.check_restored(restore_and_start(new, tmp_path / "backup"))


@pytest.mark.needs("minio")
@pytest.mark.parametrize("kind", ["minio"])
def test_job_queue_runs_from_the_cloud_tier_and_continues_from_the_bucket(start, cloud, tmp_path):
    node = start(**cloud)
    workload = Workload(node)
    to_cloud(node, "jobs")
    assert ask(node, f"/v1/messages/{workload.ids['cancelled']}:explain")["tier"] == "cloud"
    workload.settle_some_and_schedule()
    assert node.stop() == 0
    with node_in_directory(node, tmp_path / "restored") as new:
        restored(cloud, new.directory, new.bind_port)
        new.start()
        workload.check_restored(new)


@pytest.mark.parametrize("kind", ["folder"])
def test_removed_jobs_stay_removed_after_retention_is_lifted_and_a_crash(start, cloud):
    node = start(**cloud)
    call(node, "PUT", "topics/jobs", retention={"acknowledged": True})
    queue = Queue(node, "jobs", topics=["jobs"])
    for move in (to_cloud, to_disk):
        jobs.publish(node, "jobs", "done")
        move(node, "jobs")
    for payload in ("done", "waiting"):
        jobs.publish(node, "jobs", payload)
    queue.respond("ack", queue.take(3))
    until(lambda: payloads(node, "jobs") == ["waiting"])
    call(node, "PUT", "topics/jobs", retention={"acknowledged": False})
    node.kill()
    node.start()
    assert payloads(node, "jobs") == ["waiting"]
    assert ask(node, "/v1/topics/jobs")["messages"] == 1
