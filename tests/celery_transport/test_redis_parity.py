"""Run each scenario on Redis, which is the specification, and on one and four Sprawl nodes.

Checks under ``is_sprawl`` are those in which Sprawl is safer.
"""

import secrets

import pytest
from kombu import Connection, Queue
from kombu.exceptions import OperationalError

from sprawl.client.sync import Client
from tests.celery_transport.brokers import RedisBroker, SprawlBroker
from tests.celery_transport.deployment import Deployment, kill_group
from tests.support.polling import TIMEOUT_S, until

pytestmark = pytest.mark.long
CONNECTION_LOST = "Connection to broker lost"
# On Redis, a heartbeat that notices the outage first blocks the worker until the broker is back.
NO_HEARTBEATS = ("--without-heartbeat",)


@pytest.fixture(
    params=[
        pytest.param(0, id="on-redis", marks=pytest.mark.needs("redis")),
        pytest.param(1, id="one-node"),
        pytest.param(4, id="cluster"),
    ]
)
def broker(request, tmp_path, nodes):
    started = SprawlBroker(nodes, request.param) if request.param else RedisBroker(tmp_path)
    yield started
    started.kill()


def start_worker(deployment, broker, *options):
    return deployment.start_worker("w1", *options, *(() if broker.is_sprawl else NO_HEARTBEATS))


def restart(broker, deployment, worker):
    broker.start()
    if not broker.is_sprawl:  # Celery 5.7.0 crashes if it loses Redis while it holds a task.
        kill_group(worker)
        deployment.start_worker("w2")


def until_drained(broker):
    with Client(broker.nodes[0].url) as client:
        until(lambda: client.subscriptions().get("celery.queue.celery").backlog == 0)


def fill(deployment, task):
    """Enqueue until the broker is full, and return the labels of the accepted tasks."""
    labels = []
    for label in map(str, range(1_000)):
        try:
            deployment.send(task, label, secrets.token_hex(50_000))
        except OperationalError:
            return labels
        labels.append(label)
    pytest.fail("the broker did not fill up")


def test_a_new_worker_drains_a_full_broker(tmp_path, broker):
    with Deployment(tmp_path, broker.url) as deployment:
        deployment.send("unknown")  # It is rejected, and must not keep the later ones on disk.
        labels = fill(deployment, "record")
        assert len(labels) > 50
        if not broker.is_sprawl:  # A worker cannot declare its queues on a full Redis.
            broker.raise_limit()
        deployment.start_worker("w1", "-E")
        until(lambda: sorted(deployment.runs()) == sorted(labels), deployment.runs)
        patient = {"retry_policy": {"max_retries": 300}}
        assert deployment.call("add", 1, 2, **patient) == 3
        assert deployment.inspect().ping()


@pytest.mark.parametrize("acks_late", [False, True])
def test_tasks_on_a_full_broker_retry_and_return_results(tmp_path, broker, acks_late):
    settings = {"result_backend": "rpc://", "task_acks_late": acks_late}
    with Deployment(tmp_path, broker.url, **settings) as deployment:
        producer = deployment.run_program("fill_and_collect")
        until(lambda: "full" in deployment.log("fill_and_collect") or producer.poll())
        if not broker.is_sprawl:
            broker.raise_limit()
        deployment.start_worker()
        assert producer.wait(4 * TIMEOUT_S) == 0


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_prefetched_tasks_run_once_after_a_crash(tmp_path, broker, pool):
    labels = ["a", "b", "c"]
    with Deployment(tmp_path, broker.url, task_acks_late=False) as deployment:
        worker = start_worker(deployment, broker, "-c1", "-P", pool)
        deployment.send("hold", "running")
        until(deployment.runs)
        for label in labels:
            deployment.send("record", label)
        until(lambda: deployment.log("w1").count("] received") == 4)
        broker.kill()
        until(lambda: CONNECTION_LOST in deployment.log("w1"))
        deployment.release()
        until(lambda: "running done" in deployment.runs())
        restart(broker, deployment, worker)
        assert deployment.call("add", 1, 2) == 3
        if broker.is_sprawl:  # Redis returns the tasks only after its visibility timeout.
            until_drained(broker)
            until(lambda: set(labels) < set(deployment.runs()))
            assert deployment.inspect().ping()
        assert len(deployment.runs()) == len(set(deployment.runs()))


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_sigterm_stops_a_worker_during_an_outage(tmp_path, broker, pool):
    with Deployment(tmp_path, broker.url) as deployment:
        worker = start_worker(deployment, broker, "-P", pool)
        broker.kill()
        until(lambda: "Cannot connect to" in deployment.log("w1"))
        worker.terminate()
        # Celery 5.7.0 can crash during the shutdown, when it closes a Redis channel.
        assert worker.wait(TIMEOUT_S) in ((0,) if broker.is_sprawl else (0, 1))


def test_the_apps_retry_settings_apply_in_an_outage(tmp_path, broker):
    with Deployment(tmp_path, broker.url, broker_connection_retry=False) as deployment:
        worker = start_worker(deployment, broker)
        assert deployment.call("add", 1, 2) == 3
        broker.kill()
        with pytest.raises(OperationalError):
            deployment.send("record", "rejected", retry=False)
        worker.wait(TIMEOUT_S)
        assert "broker_connection_retry=False" in deployment.log("w1")

        errors = []

        def restart_broker(error, _interval_s):
            errors.append(error)
            if len(errors) == 1:
                broker.start()

        policy = {"max_retries": 100, "errback": restart_broker}
        deployment.send("record", "accepted", retry_policy=policy)
        with Connection(broker.url) as connection:
            queue = Queue("celery", channel=connection)
            until(lambda: (message := queue.get()) and message.payload[0] == ["accepted"])
            assert queue.get() is None


def test_a_task_that_is_cancelled_on_connection_loss_runs_again(tmp_path, broker):
    settings = {
        "worker_cancel_long_running_tasks_on_connection_loss": True,
        "broker_transport_options": {"visibility_timeout": 1, "lease_s": 5},
    }
    with Deployment(tmp_path, broker.url, **settings) as deployment:
        worker = start_worker(deployment, broker)
        held = deployment.send("hold", "running")
        until(lambda: deployment.runs() and held.id in str(deployment.inspect().active()))
        broker.kill()
        until(lambda: CONNECTION_LOST in deployment.log("w1"))
        restart(broker, deployment, worker)
        until(lambda: deployment.runs()[:2] == ["running"] * 2, timeout_s=3 * TIMEOUT_S)


def test_rpc_results_reach_a_thread_per_request(tmp_path, broker):
    with Deployment(tmp_path, broker.url, result_backend="rpc://") as deployment:
        worker = deployment.start_worker()
        assert deployment.run_program("call_from_threads").wait(2 * TIMEOUT_S) == 0
        worker.terminate()
        assert worker.wait(TIMEOUT_S) == 0
    if broker.is_sprawl:
        with Client(broker.nodes[0].url) as client:
            until(lambda: not list(client.subscriptions().list("celery.temporary")))


def test_tasks_run_in_the_order_of_their_priority_steps(tmp_path, broker):
    with Deployment(tmp_path, broker.url, worker_prefetch_multiplier=1) as deployment:
        for priority in (9, 5, 200, 3, 2):
            deployment.send("record", priority, priority=priority)
        deployment.send("hold", "held", priority=4)
        deployment.start_worker("w1", "-c1")
        until(lambda: "held" in deployment.runs())
        deployment.send("record", "urgent")
        deployment.release()
        until(lambda: len(deployment.runs()) == 8)
        assert deployment.runs() == ["2", "5", "3", "held", "held done", "urgent", "9", "200"]
        assert deployment.call("flaky", priority=6) == 2  # The first use of this step.
