"""Processes that are killed, hang or are recycled under load: no task is lost, and no neighbour uses an attempt."""

import os
import random
import signal
from collections import Counter

import pytest

from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.tasks.command.deployment import is_alive

__all__ = ["nodes"]  # fixtures

FAULTS = ("kill", "segfault", "sleep", "gil", "leak")
# A hundred take ten minutes.
FAULTS_COUNT = int(os.environ.get("SPRAWL_WORKER_FAULTS") or 20)


def enqueue_load(shop, count):
    tasks = (shop.work, shop.work_async)
    calls = [tasks[n % 2].call(seconds=random.uniform(0, 0.2)) for n in range(count)]
    return shop.app.enqueue_many(calls)


def inject(shop, fault):
    """End a process, and wait until the job that did it has the right outcome."""
    if fault == "kill":
        job = shop.work.enqueue(seconds=0.2)
        pid = shop.until_running(job)
        os.kill(pid, signal.SIGKILL)
    elif fault == "leak":
        job = shop.leak.enqueue(150)
    else:
        job = (shop.fail if fault == "segfault" else shop.hang).enqueue(fault)
    load = enqueue_load(shop, 60)
    if fault == "leak":
        pid = job.result(120)
    elif fault == "kill":
        job.result(120)
    else:
        status = until(lambda: (one := job.status()).final and one, timeout_s=120, interval_s=0.2)
        expected = ("WorkerCrashed", 2) if fault == "segfault" else ("TimeoutError", 1)
        assert (status.error.partition(":")[0], status.attempts) == expected
        pid = shop.runs(job)[-1].pid
    until(lambda: not is_alive(pid))
    return load


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("nodes_count", [1, 4])
def test_no_task_is_lost_and_no_neighbour_uses_an_attempt(nodes, deploy, nodes_count):
    cluster = start_sharded(nodes, 4) if nodes_count > 1 else [nodes.start("single")]
    shop = deploy(",".join(node.url for node in cluster))
    command = shop.start("--processes=2", "--max-memory=150MiB")
    command.until_log("is ready", 2)
    neighbours = set()
    for number in range(FAULTS_COUNT):
        load = enqueue_load(shop, 40) + inject(shop, FAULTS[number % len(FAULTS)])
        for job in load:
            job.result(120)
        neighbours |= {job.id for job in load}
    command.process.terminate()
    assert command.wait() == 0
    runs = [run for run in shop.runs() if run.job_id in neighbours]
    counts = Counter(run.job_id for run in runs)
    assert counts.keys() == neighbours
    assert {run.attempt for run in runs} == {1}
    repeated_count = sum(count > 1 for count in counts.values())
    print(f"{repeated_count} of {len(neighbours)} neighbours ran again")  # noqa: T201
    assert repeated_count > FAULTS_COUNT // 2
