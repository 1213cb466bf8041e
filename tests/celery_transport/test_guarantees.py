"""The guarantees of a job queue, through a worker with the transport's default settings."""

import signal
import time

import pytest

from sprawl.client.sync import Client
from tests.celery_transport.brokers import SprawlBroker
from tests.celery_transport.deployment import (
    Deployment,
    broker_url,
    enable_priorities,
    kill_group,
    result_of,
)
from tests.celery_transport.queues import consume, declare, publish, receive
from tests.support.polling import TIMEOUT_S, until

pytestmark = pytest.mark.long
QUEUE = "celery.queue.celery"
# The default would only make the tests wait longer for a redelivery.
SHORT_LEASE = {"broker_transport_options": {"lease_s": 3}}
POOLS = pytest.mark.parametrize(
    ("cluster", "pool"),
    [(1, "prefork"), (1, "threads"), (1, "gevent"), (4, "prefork")],
    indirect=["cluster"],
)

FAST_RECONNECT = """
from kombu import Connection

def _ensure_connection(*arguments, original=Connection.ensure_connection, **options):
    intervals = {"interval_start": 0.01, "interval_step": 0, "interval_max": 0.01}
    return original(*arguments, **(options | intervals))

Connection.ensure_connection = _ensure_connection
"""


def configure(deployment, source):
    with (deployment.folder / "celeryconfig.py").open("a") as config:
        config.write(source)


@pytest.mark.usefixtures("each_celery")
def test_a_worker_reconnects_beyond_the_default_limit_of_celery(tmp_path, nodes):
    broker = SprawlBroker(nodes, 1)
    with Deployment(tmp_path, broker.url) as deployment:
        configure(deployment, FAST_RECONNECT)
        worker = deployment.start_worker()
        broker.kill()
        until(lambda: deployment.log("w1").count("Cannot connect to") > 120 or worker.poll())
        assert worker.poll() is None
        broker.start()
        assert deployment.call("add", 1, 2) == 3


def test_a_configured_reconnect_limit_stops_the_worker(tmp_path, nodes):
    broker = SprawlBroker(nodes, 1)
    with Deployment(tmp_path, broker.url, broker_connection_max_retries=3) as deployment:
        configure(deployment, FAST_RECONNECT)
        worker = deployment.start_worker()
        broker.kill()
        assert worker.wait(TIMEOUT_S) != 0


def test_a_worker_starts_after_an_operator_has_edited_its_subscriptions(tmp_path, nodes):
    broker = SprawlBroker(nodes, 1)
    edits = {"max_attempts": 2, "lease_s": 600, "max_in_flight": 7, "order": "key", "retry": [1]}
    with Deployment(tmp_path, broker.url) as deployment, Client(broker.nodes[0].url) as client:
        enable_priorities(broker.url, "celery")
        results = [deployment.send("add", 1, 2, priority=priority) for priority in (0, 9)]
        subscriptions, names = client.subscriptions(), [QUEUE, "celery.priority.9.queue.celery"]
        edited = [subscriptions.edit(name, **edits).config for name in names]
        deployment.start_worker()
        assert [result_of(result) for result in results] == [3, 3]
        assert [subscriptions.get(name).config for name in names] == edited


def limit_attempts(url, client, namespace, count):
    """Create the queue with a limit, and return a function that describes it."""
    enable_priorities(url, "celery")
    name = client.subscriptions().edit(f"{namespace}.queue.celery", max_attempts=count).name
    return lambda: client.subscriptions().get(name)


@POOLS
@pytest.mark.parametrize("max_attempts", [1, 2])
def test_a_killed_worker_costs_prefetched_tasks_no_attempt(
    tmp_path, url, client, namespace, pool, max_attempts
):
    describe, labels = limit_attempts(url, client, namespace, max_attempts), ["a", "b", "c"]
    with Deployment(tmp_path, url, **SHORT_LEASE) as deployment:
        worker = deployment.start_worker("w1", "-c1", "-P", pool)
        deployment.send("hold", "running")
        until(deployment.runs)
        for label in labels:
            deployment.send("requeue", label, max_attempts - 1)
        until(lambda: describe().in_flight == 4)
        kill_group(worker)
        deployment.release()

        deployment.start_worker("w2", "-P", pool)
        until(lambda: describe().backlog == 0)
        runs = deployment.runs()
        assert [runs.count(label) for label in [*labels, "running"]] == [max_attempts] * 4
        assert describe().dead_letters == (1 if max_attempts == 1 else 0)


@POOLS
def test_a_task_that_kills_its_workers_is_the_only_dead_letter(
    tmp_path, url, client, namespace, pool
):
    describe, labels = limit_attempts(url, client, namespace, 2), ["a", "b", "c"]
    with Deployment(tmp_path, url, **SHORT_LEASE) as deployment:
        deployment.send("kill_worker")
        for label in labels:
            deployment.send("record", label)
        for number in range(4):
            worker = deployment.celery(f"w{number}", "worker", "-c1", "-P", pool)
            until(lambda worker=worker: worker.poll() is not None or describe().backlog == 0)
            if worker.poll() is None:
                break
        assert (describe().backlog, describe().dead_letters) == (0, 1)
        assert deployment.runs().count("killer") in {2, 3}
        assert set(labels) <= set(deployment.runs())


@pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)
@pytest.mark.usefixtures("each_celery")
def test_the_default_limit_counts_crashes_but_not_requeues(tmp_path, url, client, namespace):
    name = f"{namespace}.queue.celery"
    with Deployment(tmp_path, url, worker_lost_wait=0.1) as deployment:
        deployment.start_worker()
        deployment.call("requeue", "requeued", 30)
        assert len(deployment.runs()) == 31
        until(lambda: client.subscriptions().get(name).backlog == 0)
        deployment.send("kill_process", 2)
        until(lambda: "survived" in deployment.runs())
        (leased,) = client.get(f"/v1/subscriptions/{name}/messages")["messages"]
        assert (leased["attempts"], client.subscriptions().get(name).config.max_attempts) == (3, 20)


@pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)
def test_kombu_requeues_without_a_limit_until_an_operator_sets_one(connection, client, namespace):
    queue, name = declare(connection), f"{namespace}.queue.jobs"
    publish(connection, "task")
    for count in range(30):
        message = until(queue.get)
        assert message.delivery_info["redelivered"] == (count > 0)
        message.requeue()
    client.subscriptions().edit(name, max_attempts=5)

    def is_dead_lettered():
        if message := queue.get():
            message.requeue()
        return client.subscriptions().get(name).dead_letters == 1

    until(is_dead_lettered)


@pytest.mark.usefixtures("each_celery")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
@pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)
def test_a_task_does_not_start_without_its_confirmation(tmp_path, url, client, namespace, pool):
    limit_attempts(url, client, namespace, 1)
    with Deployment(tmp_path, url) as deployment:
        deployment.start_worker("w1", "-c1", "-P", pool)
        deployment.send("hold", "running")
        deployment.send("record", "purged")
        until(lambda: deployment.runs() and deployment.log("w1").count(" received") == 2)
        client.subscriptions().seek(f"{namespace}.queue.celery", "latest")
        deployment.release()
        assert deployment.call("add", 1, 2) == 3
        assert deployment.runs() == ["running", "running done"]
        assert deployment.inspect().reserved() == {"w1@test": []}


@pytest.mark.parametrize("nodes_count", [1, 4])
def test_a_running_task_does_not_start_again_after_all_nodes_crash(tmp_path, nodes, nodes_count):
    broker = SprawlBroker(nodes, nodes_count)
    with Deployment(tmp_path, broker.url) as deployment, Client(broker.nodes[0].url) as client:
        first = deployment.start_worker("w1", "-c1")
        deployment.send("hold", "running")
        until(deployment.runs, interval_s=0.005)
        broker.kill()
        first.send_signal(signal.SIGSTOP)  # Only the other worker can get a redelivery.
        broker.start()
        deployment.start_worker("w2")
        assert deployment.call("add", 1, 2) == 3
        time.sleep(1)  # A redelivered task would start now.
        first.send_signal(signal.SIGCONT)
        deployment.release()
        until(lambda: client.subscriptions().get(QUEUE).backlog == 0)
        assert deployment.runs() == ["running", "running done"]


def test_a_shutdown_costs_no_attempt_before_an_upgrade_is_finalized(tmp_path, nodes):
    node = nodes.make("n0")
    node.program = "unfinalized"
    node.start()
    with Deployment(tmp_path, broker_url([node])) as deployment, Client(node.url) as client:
        describe = limit_attempts(broker_url([node]), client, "celery", 1)
        assert describe().config.max_in_flight == 2_000
        worker = deployment.start_worker("w1", "-c1")
        deployment.send("hold", "running")
        deployment.send("record", "prefetched")
        revoked = deployment.send("record", "revoked", countdown=3_600)
        until(lambda: deployment.runs() and deployment.log("w1").count(" received") == 2)
        worker.terminate()
        until(lambda: "Warm shutdown" in deployment.log("w1"))
        time.sleep(2)  # The worker stops its consumer.
        deployment.release()
        assert worker.wait(TIMEOUT_S) == 0
        revoked.revoke()

        deployment.start_worker("w2")
        until(lambda: describe().backlog == 0)
        assert deployment.runs() == ["running", "running done", "prefetched"]


@pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True)
def test_one_partition_serves_20_000_unacknowledged_tasks(connection, client, namespace):
    queue, name = declare(connection), f"{namespace}.queue.jobs"
    publish(connection, "task")
    envelope = next(iter(client.read(name, follow=False))).data
    with client.producer() as producer:
        for _ in range(19_999):
            producer.publish(name, envelope)
    received = consume(connection, queue)
    while len(received) < 20_000:
        receive(connection, received)
    assert client.subscriptions().get(name).in_flight == 20_000
