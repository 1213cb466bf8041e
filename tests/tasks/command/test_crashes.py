"""A task that ends or blocks its process uses an attempt, and its neighbours use none.

The neighbours have ``max_attempts=1`` and a lease of an hour, so they succeed only after a release.
"""

import os
import signal

import pytest

from sprawl.errors import SprawlError
from tests.support.polling import until
from tests.tasks.command.deployment import is_alive

pytestmark = pytest.mark.medium


def error_of(job):
    with pytest.raises(SprawlError):
        job.result(60)
    status = job.status()
    assert status.state == "dead_lettered", status
    return status.error, status.attempts


def run_with_neighbours(shop, enqueue):
    """Start a job while two others run, and return it once a process has ended."""
    shop.set_lease(3600)
    neighbours = [shop.work.enqueue("gate"), shop.work_async.enqueue("gate")]
    command = shop.start()
    pid = shop.until_running(*neighbours)
    job = enqueue()
    command.until_log(f"Process {pid} ", 2)
    shop.open("gate")
    for one in neighbours:
        assert one.result(60) != pid
        assert one.status().attempts == 1
    return job


@pytest.mark.parametrize(
    ("fault", "ending"),
    [
        ("segfault", "was killed by SIGSEGV"),
        pytest.param("exit", "exited with status 3", marks=pytest.mark.long),
        pytest.param("exit 0", "exited with status 0", marks=pytest.mark.long),
        pytest.param("kill", "was killed by SIGKILL", marks=pytest.mark.long),
    ],
)
def test_a_task_that_ends_its_process_uses_its_attempts(shop, fault, ending):
    job = run_with_neighbours(shop, lambda: shop.fail.enqueue(fault))
    error, attempts = error_of(job)
    assert error.startswith(f"WorkerCrashed: the worker process {ending}")
    assert attempts == 2
    assert [run.attempt for run in shop.runs(job)][-2:] == [1, 2]


@pytest.mark.parametrize(
    ("task", "fault"),
    [
        ("hang", "sleep"),
        ("hang", "gil"),
        pytest.param("hang_async", "sleep", marks=pytest.mark.long),
        pytest.param("hang_async", "ignore cancellation", marks=pytest.mark.long),
    ],
)
def test_a_task_is_killed_at_its_time_limit(shop, task, fault):
    job = run_with_neighbours(shop, lambda: shop.app.tasks[task].enqueue(fault))
    assert error_of(job) == ("TimeoutError: the handler did not return within 0.2 s", 1)
    assert not any(is_alive(run.pid) for run in shop.runs(job))


def test_a_task_that_stops_at_its_time_limit_keeps_its_process(shop):
    shop.start()
    job = shop.hang_async.enqueue("await")
    assert error_of(job)[0].startswith("TimeoutError")
    assert shop.work.enqueue().result(60) == shop.runs(job)[0].pid


def test_a_kill_from_outside_costs_no_attempt_even_to_a_pull_that_was_not_read(shop):
    shop.set_lease(3600)
    shop.start()
    running = shop.work.enqueue("gate")
    pid = shop.until_running(running)
    warm = shop.work.enqueue()
    warm.result(60)  # Its ack came with a pull that is still waiting.
    os.kill(pid, signal.SIGSTOP)
    unread = shop.work.enqueue()
    until(lambda: unread.status().state == "leased")
    os.kill(pid, signal.SIGKILL)
    shop.open("gate")
    assert pid not in (running.result(60), unread.result(60))


@pytest.mark.long
def test_a_suspect_moves_to_a_new_process_if_a_long_task_keeps_it_waiting(shop):
    shop.set_lease(3600)
    command = shop.start()
    job = shop.fail_later.enqueue("segfault")
    command.until_log("failed on attempt 1")
    long = shop.work.enqueue("gate")
    pid = shop.until_running(long)
    shop.app.connection.client.promote(job.status().id)
    assert error_of(job)[1] == 2
    shop.open("gate")
    assert long.result(60) == pid


@pytest.mark.long
def test_the_supervisor_extends_the_leases_of_a_blocked_process(shop):
    shop.set_lease(3)
    shop.start("--processes=2").until_log("is ready", 2)
    job = shop.block.enqueue(7)
    job.result(60)
    assert len(shop.runs(job)) == 1


@pytest.mark.long
def test_a_process_that_stays_blocked_is_killed(shop):
    shop.start("--blocked-timeout=2s")
    expected = "WorkerCrashed: the worker process was killed, because it was blocked for 2 s"
    assert error_of(shop.block.enqueue(3600)) == (expected, 1)
