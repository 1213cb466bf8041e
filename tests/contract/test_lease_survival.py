"""A running job stays with its worker across an edit, a restart and a crash of one node."""

import threading
import time
from datetime import datetime

import httpx
import pytest

from sprawl.client.sync import Client
from tests.support.api.job_states import listed
from tests.support.api.queues import Queue
from tests.support.api.tiers import WAIT_S
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("leases")
    with NodeProcess(folder / "data", folder / "log", {}) as node:
        node.start()
        yield node


EDITS = {
    "attempts": {"max_attempts": 5},
    "order": {"order": "key"},
    "topics": {"topics": ["edit-topics", "another"]},
    "limit": {"max_in_flight": 1},
    "lease": {"lease_s": 1},
}


def test_lease_survives_a_filter_that_excludes_its_message(broker):
    queue = Queue(broker, "edit-filter", lease_s=600)
    queue.publish("job")
    messages = queue.take(1)
    queue.edit(filter={"headers": {"kind": "other"}})
    assert queue.pull() == []
    queue.respond("ack", messages)


@pytest.mark.parametrize("edit", EDITS)
def test_leases_survive_an_edit(broker, edit):
    queue = Queue(broker, f"edit-{edit}", lease_s=600, order="none")
    queue.publish("job", "aaab")
    acked, extended, nacked, terminated = queue.take(4)
    queue.edit(**EDITS[edit])
    assert queue.pull() == []
    queue.respond("ack", [acked])
    queue.respond("extend", [extended], lease_s=600)
    queue.respond("ack", [extended])
    queue.respond("term", [terminated])
    queue.respond("nack", [nacked], delay_s=0)
    assert [(one["id"], one["attempt"]) for one in queue.take(1)] == [(nacked["id"], 2)]


@pytest.mark.long
def test_each_lease_keeps_its_end_across_graceful_restarts(broker):
    queue = Queue(broker, "restart", lease_s=3)
    queue.publish("job", "abc")
    (long,), (acked,) = queue.pull(max=1, lease_s=600), queue.pull(max=1, lease_s=600)
    (short,) = queue.pull(max=1)
    queue.respond("ack", [acked])
    for _ in range(2):
        assert broker.stop() == 0
        broker.start()
    assert [(one["id"], one["attempt"]) for one in queue.take(1)] == [(short["id"], 2)]
    queue.respond("ack", [long])


@pytest.mark.long
def test_worker_keeps_its_job_through_a_restart_longer_than_the_lease(broker):
    queue = Queue(broker, "worker", lease_s=6)
    queue.publish("job")
    started, finish = threading.Event(), threading.Event()

    def handle(_):
        started.set()
        finish.wait(5 * WAIT_S)

    with Client(broker.url) as client:
        worker = client.worker("worker", handle, concurrency=1)
        thread = threading.Thread(target=worker.run)
        thread.start()
        try:
            assert started.wait(WAIT_S)
            assert broker.stop() == 0
            time.sleep(7)  # The lease ends while the node is down.
            broker.start()
            assert queue.pull(wait_s=9) == []
        finally:
            finish.set()
            until(lambda: not queue.stat("backlog"), "the job is acknowledged")
            worker.stop()
            thread.join()


@pytest.mark.medium
def test_leases_and_extensions_survive_an_immediate_crash(broker):
    queue = Queue(broker, "crash", lease_s=600)
    queue.publish("first", "ab")
    queue.publish("second", "ab")
    extended = queue.pull(max=1, lease_s=20)
    queue.respond("extend", extended, lease_s=900)
    response = httpx.post(f"{broker.url}{queue.path}:pull", json={}, headers={"Pull-Id": "one"})
    broker.kill()
    broker.start()
    assert queue.pull() == []
    ends = [datetime.fromisoformat(one["until"]).timestamp() for one in listed(queue, "leased")]
    assert [round(end - time.time(), -2) for end in ends] == [900, 600]
    queue.respond("ack", extended + response.json()["messages"])
    assert [(one["payload"], one["attempt"]) for one in queue.take(2)] == [("second", 1)] * 2
