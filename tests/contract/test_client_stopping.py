"""Progress, cancellation and shutdown of running jobs in the Python clients and ``sprawlctl``."""

import asyncio
import logging
import signal
import subprocess
import sys
import threading
import time
import uuid
from contextlib import contextmanager

import pytest

from sprawl.client import Client as AsyncClient
from sprawl.client.heartbeats import Heartbeats
from sprawl.client.sync import Client
from sprawl.testing import run_until_empty
from tests.support.api.stopping_workers import NOTICE_S_MAX, cancel_busy_handlers
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until


@pytest.fixture
def client(node):
    with Client(node.url) as opened:
        yield opened


@pytest.fixture
def name(client):
    name = f"stop-{uuid.uuid4().hex}"
    client.subscriptions().put(name, topics=[name], lease_s=3600, retry=[0])
    return name


@pytest.fixture
def heartbeats(monkeypatch):
    """Record the time of each heartbeat."""
    times, send = [], Heartbeats._send

    def record(*arguments, **options):
        times.append(time.monotonic())
        return send(*arguments, **options)

    monkeypatch.setattr(Heartbeats, "_send", record)
    return times


@contextmanager
def running(worker):
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


def state(client, message_id):
    return client.explain(message_id).subscriptions[0]


def attempts_of_next_pull(client, name):
    page = client.post(f"/v1/subscriptions/{name}:pull", {"wait_s": 10})
    return [message["attempt"] for message in page["messages"]]


def test_busy_async_handlers_are_cancelled(node):
    asyncio.run(cancel_busy_handlers(node.url, node.url, f"busy-{uuid.uuid4().hex}"))


@pytest.mark.medium
@pytest.mark.parametrize(("ending", "result"), [("raise", "cancelled"), ("return", "acknowledged")])
def test_a_plain_handler_keeps_its_key_until_it_ends(client, name, caplog, ending, result):
    seen, may_end = [], threading.Event()

    def handle(job):
        seen.append(job.text)
        if job.text == "first":
            seen.append(until(lambda: job.stop_reason, timeout_s=NOTICE_S_MAX + 5))
            may_end.wait(30)
            if ending == "raise":
                job.raise_if_stopping()

    first = client.publish(name, "first", key="k").id
    client.publish(name, "second", key="k")
    with running(client.worker(name, handle, concurrency=2)):
        until(lambda: seen)
        found = client.cancel(first)
        assert (bool(found), found.stopping, found.subscriptions[0].stopping) == (False, True, True)
        until(lambda: len(seen) == 2)
        assert (seen, state(client, first).stopping) == (["first", "cancelled"], True)
        may_end.set()
        until(lambda: len(seen) == 3)
    assert (seen[-1], state(client, first).state) == ("second", result)
    assert not [one for one in caplog.records if one.levelno >= logging.ERROR]


@pytest.mark.parametrize("action", ["cancel", "pause"])
def test_a_prefetched_job_does_not_start(client, name, monkeypatch, action):
    # On a busy machine, the buffer would be released before the test has acted.
    monkeypatch.setattr("sprawl.client._prefetch._HOLD_S_MIN", 60)
    monkeypatch.setattr("sprawl.client.heartbeats._INTERVAL_S", 60)
    monkeypatch.setattr("sprawl.client._prefetch.PrefetchWindow.size", 5)
    started, may_end = [], threading.Event()
    ids = [one.id for one in client.publish_batch(name, ["a", "b", "c"])]
    with running(client.worker(name, lambda job: started.append(job.text) or may_end.wait(30))):
        until(lambda: started and state(client, ids[1]).state == "leased")
        client.cancel(ids[1]) if action == "cancel" else client.subscriptions().pause(name)
        time.sleep(1)  # This exceeds six round trips.
        may_end.set()
        until(lambda: client.subscriptions().get(name).in_flight == 0)
    found = [(one.state, one.attempts) for one in (state(client, it) for it in ids[1:])]
    assert (started, found) == {
        "cancel": (["a", "c"], [("cancelled", None), ("acknowledged", None)]),
        "pause": (["a"], [("waiting", 0)] * 2),
    }[action]


@pytest.mark.medium
def test_an_iterator_gives_back_its_buffer_after_a_pause(client, name):
    client.publish_batch(name, ["a", "b", "c"])
    with client.subscription(name) as jobs:
        first = next(jobs)
        client.subscriptions().pause(name)
        until(lambda: client.subscriptions().get(name).in_flight == 1)
        assert (first.is_stopping, first.ack()) == (False, True)
        client.subscriptions().resume(name)
        assert [(job.text, job.attempt) for job in (next(jobs), next(jobs))] == [("b", 1), ("c", 1)]


@pytest.mark.medium
def test_short_jobs_send_no_heartbeats_and_progress_is_throttled(client, name, heartbeats):
    def handle(job):
        for step in range(int(job.text)):
            job.progress(step)
            time.sleep(0.01)
        if job.text != "0":
            until(lambda: state(client, job.id).progress == step)
        done.append(job.id)

    done = []
    with running(client.worker(name, handle, max_prefetch=0)):
        for _ in range(15):
            client.publish(name, "0")
            time.sleep(0.1)
        until(lambda: len(done) == 15)
        time.sleep(1.2)
        assert heartbeats == []
        client.publish(name, "120")
        until(lambda: len(done) == 16)
    assert 2 <= len(heartbeats) <= 2 * (heartbeats[-1] - heartbeats[0]) + 1.5


@pytest.mark.parametrize(
    ("value", "hint"),
    [("x" * 1023, "1025 bytes as JSON"), (object(), "object")],
    ids=["big", "type"],
)
def test_invalid_progress_is_logged_once_and_the_job_runs_once(client, name, caplog, value, hint):
    attempts = []

    def handle(job):
        attempts.append(job.attempt)
        job.progress(value)
        job.progress(value)

    message_id = client.publish(name, "job").id
    run_until_empty(client.worker(name, handle))
    (record,) = (one for one in caplog.records if one.levelno == logging.ERROR)
    assert message_id in record.message and hint in record.message
    assert (attempts, state(client, message_id).state) == ([1], "acknowledged")


@pytest.mark.parametrize("is_cooperative", [True, False])
def test_shutdown_unwinds_a_plain_handler_and_releases_its_job(client, name, is_cooperative):
    events = []

    def handle(job):
        events.append("start")
        try:
            while True:
                time.sleep(0.01)
                if is_cooperative:
                    job.raise_if_stopping()
        finally:
            events.append(job.stop_reason)

    client.publish(name, "job")
    with running(client.worker(name, handle, drain_timeout_s=60 if is_cooperative else 0.05)):
        until(lambda: events)
    assert (events, attempts_of_next_pull(client, name)) == (["start", "shutdown"], [1])


def test_shutdown_lets_an_async_handler_finish(node, client, name):
    async def run():
        async def handle(job):
            worker.stop()
            while not job.is_stopping:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.05)

        async with AsyncClient(node.url) as opened:
            worker = opened.worker(name, handle)
            await worker.run(handle_signals=False)

    message_id = client.publish(name, "job").id
    asyncio.run(run())
    assert state(client, message_id).state == "acknowledged"


@pytest.mark.medium
def test_a_blocked_handlers_job_is_released_when_its_thread_ends(node, client, name):
    started, lock = threading.Event(), threading.Lock()
    message_id = client.publish(name, "job").id
    with lock:
        with Client(node.url) as own:
            worker = own.worker(name, lambda _: started.set() or lock.acquire(), drain_timeout_s=0)
            with running(worker):
                assert started.wait(30)
        assert state(client, message_id).state == "delayed"
    assert attempts_of_next_pull(client, name) == [1]


_SLEEPING_WORKER = """
import sys, time
from sprawl.client.sync import Client

def handle(job):
    print("started", flush=True)
    time.sleep(3600)

with Client(sys.argv[1]) as client:
    client.worker(sys.argv[2], handle, drain_timeout_s=0.1).run()
"""


@pytest.mark.medium
def test_a_blocked_handlers_job_is_released_when_the_process_exits(node, client, name):
    message_id = client.publish(name, "job").id
    command = [sys.executable, "-c", _SLEEPING_WORKER, node.url, name]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as process:
        assert process.stdout.readline() == "started\n"
        process.send_signal(signal.SIGTERM)
        errors = process.communicate(timeout=60)[1]
    assert (process.returncode, f"released message {message_id}" in errors) == (0, True), errors
    assert attempts_of_next_pull(client, name) == [1]


@pytest.mark.medium
def test_sprawlctl_shows_progress_and_waits_for_a_job_to_stop(node, client, name):
    may_end = threading.Event()

    def handle(job):
        job.progress({"done": 3, "total": 8})
        may_end.wait(120)
        job.raise_if_stopping()

    message_id = client.publish(name, "job").id
    with running(client.worker(name, handle)):
        until(lambda: state(client, message_id).progress)
        first = ctl(node, "message", "cancel", message_id, "--yes", "-o", "table")
        assert first.returncode == 1 and "stopping" in first.stdout, first
        assert "will not be retried" in first.stderr
        listing = ctl(node, "subscription", "messages", name, "-o", "table").stdout
        assert "stopping" in listing and '{"done": 3, "total": 8}' in listing
        threading.Timer(2, may_end.set).start()
        assert "cancelled" in ctl(node, "message", "cancel", message_id, "--yes", "--wait").stdout
