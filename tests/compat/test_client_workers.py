"""Today's workers and publishers work with a node that knows neither prefetches nor pull ids."""

from contextlib import closing

import pytest

from sprawl.client.sync import Client
from tests.clients.drivers import JAVASCRIPT, node_driver, python_driver
from tests.clients.proxy import Relay, open_proxy
from tests.compat.builds import with_release
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@pytest.fixture
def node(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        old = nodes.make("old")
        old.root = release
        old.start()
        yield old


@JAVASCRIPT
@with_release("0.5.0")
@pytest.mark.usefixtures("compiled_client")
@pytest.mark.parametrize("open_driver", [python_driver, node_driver])
def test_jobs_with_one_attempt_are_neither_prefetched_nor_confirmed(node, open_driver):
    texts = ["quick"] * 200 + ["sleep 4"]
    with open_proxy(node.url, Relay) as relay, open_driver() as client, Client(node.url) as admin:
        client.open([relay.url], None)
        client.publish_batch("jobs", [{"data": text} for text in texts])
        client.start_worker("jobs", {"lease_s": 3, "max_attempts": 1})
        until(lambda: client.events() and not admin.subscriptions().get("jobs").backlog)
        assert client.events() == [["start", text, 1] for text in texts]
        assert (max(relay.pull_sizes), relay.starts_count, client.warnings()) == (1, 0, "")
        assert not list(admin.dead_letters("jobs").list())
        client.close()


@with_release("0.5.0")
def test_iteration_leases_one_job_at_a_time_if_it_has_one_attempt(node):
    with (
        Client(node.url) as client,
        client.subscription("jobs", topics=["jobs"], max_attempts=1) as jobs,
    ):
        client.publish_batch("jobs", ["job"] * 10)
        assert next(jobs).ack()
        held = next(jobs)
        assert client.subscriptions().get("jobs").in_flight == 1 and held.ack()
