"""Keys stay exclusive, and a job's state is stored, on one node and on four."""

import uuid
from contextlib import closing

import httpx
import pytest

from tests.support.api.calls import ask, call
from tests.support.api.job_states import listed
from tests.support.api.queues import KEYS, Queue, fail, payloads
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def cluster(request, tmp_path_factory):
    with closing(Nodes(tmp_path_factory.mktemp("guarantees"), no_failover=True)) as nodes:
        yield start_sharded(nodes, request.param, SPRAWL_ENABLE_AI="false")


class DurableQueue(Queue):
    """A queue whose pulls have an id, like those of the clients."""

    def pull(self, **body):
        url, headers = f"{self.node.url}{self.path}:pull", {"Pull-Id": uuid.uuid4().hex}
        response = httpx.post(url, json=body, headers=headers, timeout=60)
        return response.raise_for_status().json()["messages"]


def make_queue(node, name, kind=Queue, **config):
    call(node, "PUT", f"topics/{name}", partitions=8)
    return kind(node, name, topics=[name], lease_s=600, **config)


def states(queue, messages):
    return {ask(queue.node, f"{queue.path}/messages/{one['id']}")["state"] for one in messages}


def cancel(queue, message):
    found = call(queue.node, "POST", f"messages/{message['id']}:cancel").json()
    (result,) = found["subscriptions"]
    assert found["cancelled"] == (result["result"] == "cancelled")
    return result["result"], result.get("uncertain", False)


def test_delayed_and_redriven_jobs_wait_for_their_key(cluster):
    queue = make_queue(cluster[-1], "exclusive")
    queue.publish("redriven", KEYS)
    fail(queue, queue.take(len(KEYS)))
    queue.publish("running", KEYS)
    running = queue.take(len(KEYS))
    queue.publish("delayed", KEYS, delay_s=0.1)
    queue.call("redrive")
    until(lambda: queue.stat("backlog") == 3 * len(KEYS), "all copies are stored")
    until(lambda: not queue.stat("delayed"), "all jobs are due")
    seen = []
    for _ in range(2):
        assert queue.pull(wait_s=0.3) == []
        queue.respond("ack", running)
        running = queue.take(len(KEYS))
        assert sorted(one["key"] for one in running) == KEYS
        seen += payloads(running)
    assert sorted(seen) == ["delayed"] * len(KEYS) + ["redriven"] * len(KEYS)


def test_only_an_ack_is_explained_as_acknowledged(cluster):
    queue = make_queue(cluster[-1], "causes")
    queue.publish("job", KEYS)
    taken = queue.take(len(KEYS))
    queue.respond("ack", taken[:2])
    fail(queue, taken[2:4])
    queue.call("purge-dead-letters")
    queue.respond("nack", taken[4:6], delay_s=3_600)
    assert [cancel(queue, one) for one in taken[4:6]] == [("cancelled", False)] * 2
    queue.call("seek", **{"from": "latest"})
    expected = [{"acknowledged"}, {"dead_lettered"}, {"cancelled"}, {"skipped"}]
    assert [states(queue, taken[at : at + 2]) for at in range(0, 8, 2)] == expected

    queue.call("seek", **{"from": "earliest"})
    again = {one["id"] for one in queue.take(len(KEYS) - 2) + queue.pull()}
    assert again == {one["id"] for one in taken[:4] + taken[6:]}


def test_dropped_job_is_explained_as_skipped(cluster):
    queue = Queue(cluster[-1], "dropping", on_full="drop_oldest", max_in_flight=1)
    queue.publish("first")
    first = queue.take(1)
    queue.publish("second", "b")
    assert payloads(queue.take(1)) == ["second"]
    assert states(queue, first) == {"skipped"}


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 4])
def test_crash_keeps_the_state_of_jobs(nodes, count):
    cluster = start_sharded(nodes, count, SPRAWL_ENABLE_AI="false")
    durable = make_queue(cluster[0], "durable", DurableQueue)
    volatile = make_queue(cluster[0], "volatile")
    waiting = {}
    for queue in (volatile, durable):
        queue.publish("job", KEYS)
        taken = queue.take(len(KEYS))
        queue.respond("nack", taken[:1], delay_s=3_600, reason="card declined")
        queue.respond("nack", taken[1:2], delay_s=0)
        waiting[queue] = taken[:2]
    fields = ("id", "state", "attempts", "last_error", "leased_at")

    def jobs():
        return [[one[name] for name in fields] for one in listed(durable)]

    before = jobs()
    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    until_settled(cluster)
    until(lambda: len(jobs()) == len(KEYS), "the jobs are listed")
    assert jobs() == before
    assert [cancel(durable, one) for one in waiting[durable]] == [("cancelled", False)] * 2
    # A consumer may have leased the due job just before the crash.
    results = [cancel(volatile, one) for one in waiting[volatile]]
    assert results == [("cancelled", False), ("leased", True)]
    assert states(volatile, waiting[volatile]) == {"cancelled"}


@pytest.mark.long
def test_partition_serves_20_000_leases(nodes):
    (node,) = start_sharded(nodes, 1, SPRAWL_ENABLE_AI="false")
    Queue(node, "earlier", max_in_flight=1_000)
    # A request without the field also matches the default of earlier releases.
    assert Queue(node, "earlier").stat("config")["max_in_flight"] == 1_000
    assert Queue(node, "short", on_full="drop_oldest").stat("config")["max_in_flight"] == 1_000

    queue = DurableQueue(node, "fleet", lease_s=600)
    for first in range(0, 21_000, 1_000):
        queue.publish("job", [str(first + number) for number in range(1_000)])
    leased = [one for _ in range(21) for one in queue.pull(max=1_000)]
    assert len(leased) == 20_000
    node.kill()
    node.start()
    assert queue.pull() == []
    queue.respond("ack", leased[-10:])
    assert len(queue.take(10)) == 10
