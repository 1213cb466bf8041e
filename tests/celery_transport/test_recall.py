"""A cancellation or a pause in the broker reaches the tasks that a Celery worker holds."""

import pytest

from tests.celery_transport.deployment import Deployment, result_of
from tests.support.polling import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("cluster", [1], ids=["one-node"], indirect=True),
]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_prefetched_tasks_do_not_start(tmp_path, url, client, namespace, pool):
    name, subscriptions = f"{namespace}.queue.celery", client.subscriptions()
    with Deployment(tmp_path, url) as deployment:
        deployment.start_worker("w1", "-c1", f"--pool={pool}")
        deployment.send("hold", "first")
        deployment.send("record", "cancelled")
        paused = deployment.send("record", "paused")
        until(lambda: deployment.runs() and subscriptions.get(name).in_flight == 3)
        assert client.cancel(list(subscriptions.messages(name))[1].id).stopping
        until(lambda: subscriptions.get(name).backlog == 2)
        subscriptions.pause(name)
        until(lambda: subscriptions.get(name).in_flight == 1)
        deployment.release()
        until(lambda: deployment.log("w1").count("Leaving task") == 2)
        assert deployment.runs() == ["first", "first done"]
        subscriptions.resume(name)
        assert result_of(paused)
        assert deployment.runs() == ["first", "first done", "paused"]
