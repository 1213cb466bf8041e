"""Nodes of this version and the previous release report the same jobs to waiting callers."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from sprawl.client.sync import Client
from tests.compat.builds import with_release
from tests.compat.versions import (
    CURRENT,
    PREVIOUS,
    ReleaseNodes,
    assert_understood,
    restart_with,
    until_healthy,
)
from tests.support.api.job_history import HistoryQueue
from tests.support.api.task_queue import TaskQueue, summary
from tests.support.api.upgrades import finalize
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

# Each queue has its own slots, so nodes of both versions lead topics and histories.
_QUEUES_COUNT = 6


def _run_job(node, other, name):
    """Wait for a job through ``node`` by both of its ids, and run it through ``other``."""
    with (
        Client(node.url) as client,
        httpx.Client(base_url=other.url, timeout=60) as http,
        ThreadPoolExecutor() as pool,
    ):
        queue, job_id = HistoryQueue(http, name), f"{name}-job"
        receipt = client.publish(name, "job", idempotency_key=job_id)
        waits = [pool.submit(client.result, job, timeout_s=60) for job in (receipt, job_id)]
        assert client.status(job_id).id == receipt.id
        queue.settle("ack", queue.pull(), outputs=[{"json": name}])
        assert [one.result() for one in waits] == [name, name]


def _fail_task(node, name):
    """Fail a task and list it. Its history record must have the format of the previous release."""
    with httpx.Client(base_url=node.url, timeout=60) as http, Client(node.url) as client:
        queue = TaskQueue(http, name)
        (job_id,) = queue.fail("charge", "Declined")
        assert [(one["error"], one.get("task")) for one in queue.records(1)] == [("Declined", None)]
        assert [one.id for one in client.subscriptions().messages(name)] == [job_id]
        assert client.status(job_id).error == "Declined"


def test_tasks_are_reported_once_the_upgrade_is_finalized(release, tmp_path):
    with closing(ReleaseNodes(tmp_path, release)) as nodes:
        for number in range(3):
            nodes.make(f"n{number}", *nodes.all[:1]).spawn()
        cluster = list(nodes.all)
        until_healthy(cluster)
        restart_with(CURRENT, cluster[0], cluster)
        for number in range(2 * _QUEUES_COUNT):
            _fail_task(cluster[number % 2], f"tasks-{number}")
        assert "finalize the upgrade" in ctl(cluster[0], "task", "failures").stderr
        for node in cluster[1:]:
            restart_with(CURRENT, node, cluster)
        _fail_task(cluster[0], "late")
        finalize(cluster[0])
        with httpx.Client(base_url=cluster[0].url, timeout=60) as http:
            until(
                lambda: all(httpx.get(f"{one.url}/v1/task-failures").is_success for one in cluster)
            )
            queue = TaskQueue(http, "late")
            queue.fail("charge", "Recorded")
            found = until(lambda: (found := queue.report())["tasks"] and found)
            assert (summary(found), found["complete"]) == (
                [("charge", [("Recorded", 1, 0, 0)])],
                False,
            )
        assert_understood(cluster)


def test_waits_end_through_nodes_of_both_versions(release, tmp_path):
    with closing(ReleaseNodes(tmp_path, release)) as nodes:
        for number in range(3):
            nodes.make(f"n{number}", *nodes.all[:1]).spawn()
        cluster, names = list(nodes.all), []
        until_healthy(cluster)
        for new in cluster[:2]:
            restart_with(CURRENT, new, cluster)
            for node, other in ((new, cluster[2]), (cluster[2], new)):
                for _ in range(_QUEUES_COUNT):
                    names.append(f"queue-{len(names)}")
                    _run_job(node, other, names[-1])
        restart_with(CURRENT, cluster[2], cluster)
        with Client(cluster[2].url) as client:
            assert [client.result(f"{name}-job") for name in names] == names
        assert_understood(cluster)
