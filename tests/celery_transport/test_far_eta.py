"""A task with a far ``eta`` does not keep the finished tasks that were published after it."""

import pytest

from sprawl.client.sync import Client
from tests.celery_transport.brokers import LIMIT_BYTES, SprawlBroker
from tests.celery_transport.deployment import Deployment
from tests.support.polling import until

pytestmark = pytest.mark.long
ARGUMENT_BYTES = 50_000
TASKS_PER_ROUND = 10


def test_short_countdowns_pass_a_task_that_is_due_in_a_month(tmp_path, nodes):
    broker = SprawlBroker(nodes, 1)
    with Deployment(tmp_path, broker.url) as deployment, Client(broker.nodes[0].url) as client:
        deployment.start_worker("w1", "-c1")
        deployment.send("record", "next month", countdown=30 * 86_400)
        subscription = client.subscriptions().get
        for _ in range(3 * LIMIT_BYTES // (ARGUMENT_BYTES * TASKS_PER_ROUND)):
            for _ in range(TASKS_PER_ROUND):
                arguments = "x" * ARGUMENT_BYTES, ""
                deployment.send("add", *arguments, countdown=0.2, ignore_result=True, retry=False)
            until(lambda: subscription("celery.queue.celery").backlog == 1)
        stats = subscription("celery.queue.celery")
        assert (stats.delayed, stats.lost, deployment.runs()) == (1, 0, [])
