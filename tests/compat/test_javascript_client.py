"""Today's JavaScript client works with the nodes of earlier releases."""

from contextlib import closing

import pytest

from tests.clients.drivers import JAVASCRIPT, node_driver
from tests.compat.builds import with_release
from tests.compat.cases import call
from tests.support.api.calls import payloads
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800), pytest.mark.needs("older-revision")]


@JAVASCRIPT
@with_release("0.3.0", "0.2.0")
@pytest.mark.usefixtures("compiled_client")
def test_a_worker_settles_jobs_without_late_acks_or_long_delays(release, tmp_path):
    with closing(Nodes(tmp_path)) as nodes, node_driver() as client:
        node = nodes.make("old")
        node.root = release
        node.spawn()
        client.open([node.url], None)
        client.follow("jobs", "latest", {"wait_for_topic": True})
        texts = ["block 3", "nack 86400", "ok"]
        client.publish_batch("jobs", [{"data": text} for text in texts])
        until(lambda: client.events() == [["read", text] for text in texts])
        client.start_worker("jobs", {"lease_s": 2, "retry": [0.01], "max_attempts": 3})
        until(lambda: ["start", "ok", 1] in client.events())
        until(lambda: call(node, "GET", "/v1/subscriptions/jobs")["backlog"] == 0)
        assert [event[:2] for event in client.events()].count(["start", "block 3"]) == 1
        assert payloads(node, "jobs.dead") == ["nack 86400"]
        client.close()
