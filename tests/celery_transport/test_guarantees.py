"""The job queue's guarantees about crashed nodes, through Celery, on one node and on four."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from sprawl.client.sync import Client
from tests.celery_transport.deployment import Deployment, broker_url, kill_group
from tests.support.nodes.sharded import leader_first, start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long
QUEUE = "celery.queue.celery"


@pytest.fixture(params=[1, 4], ids=["one-node", "cluster"])
def cluster(request, nodes):
    """The nodes, of which the first leads the queue."""
    if request.param == 1:
        return [nodes.start("n0")]
    return leader_first(start_sharded(nodes, request.param), QUEUE)


def crash_leader(cluster):
    cluster[0].kill()
    cluster[0].start()


def test_a_task_that_is_sent_during_a_crash_is_stored_once(tmp_path, cluster):
    stop, sent = threading.Event(), []

    def send():
        while not stop.is_set():
            sent.append(deployment.send("record", "job").id)

    def until_more_are_sent():
        count = len(sent)
        until(lambda: len(sent) > count + 50 or any(one.done() for one in senders))

    # The crash of the only node is an outage, and its restart can outlast Celery's default retries.
    outage = {"task_publish_retry_policy": {"max_retries": 300}} if len(cluster) == 1 else {}
    with (
        Deployment(tmp_path, broker_url(cluster), result_backend=None, **outage) as deployment,
        ThreadPoolExecutor() as executor,
    ):
        senders = [executor.submit(send) for _ in range(4)]
        try:
            until_more_are_sent()
            crash_leader(cluster)
            until_more_are_sent()
        finally:
            stop.set()
        for sender in senders:
            sender.result()
    with Client(cluster[-1].url) as client:
        stored = [one.json()["headers"]["id"] for one in client.read(QUEUE, follow=False)]
    assert Counter(stored) == Counter(sent)


def test_a_crash_keeps_the_attempts_and_the_lease_of_a_task(tmp_path, cluster):
    def leases():
        url = f"{cluster[-1].url}/v1/subscriptions/{QUEUE}/messages?state=leased"
        response = httpx.get(url, timeout=60)
        fields = ("id", "attempts", "last_error", "leased_at")
        found = response.json()["messages"] if response.status_code == 200 else []
        return [{name: one[name] for name in fields} for one in found]

    with Deployment(tmp_path, broker_url(cluster)) as deployment:
        worker = deployment.start_worker()
        deployment.send("kill_process", 2)
        until(lambda: "survived" in deployment.runs())
        (before,) = until(leases)
        assert before["attempts"] == 3
        kill_group(worker)
        crash_leader(cluster)
        assert until(leases) == [before]
