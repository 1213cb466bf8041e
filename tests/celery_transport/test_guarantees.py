"""The guarantees of a job queue, through a worker with the transport's default settings."""

import pytest

from sprawl.client.sync import Client
from tests.celery_transport.brokers import SprawlBroker
from tests.celery_transport.deployment import Deployment, enable_priorities, result_of
from tests.support.polling import TIMEOUT_S, until

pytestmark = pytest.mark.long
QUEUE = "celery.queue.celery"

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
