"""A single node's subscriptions keep their messages if sharding is delayed as the cluster grows."""

import pytest

from sprawl.client.sync import Client
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

DROPPED = "Dropped the local copy"
POSTPONED = "task cluster.drop-surplus failed and will be retried"


def test_slots_are_dropped_only_after_sharding_has_been_retried(nodes, tmp_path):
    allow = tmp_path / "allow"
    settings = {"ALLOW_SHARDING": str(allow), "SPRAWL_LOG_LEVEL": "debug"}
    first = nodes.make("n0", **settings)
    cluster = [first, *(nodes.make(f"n{at}", first, **settings) for at in (1, 2, 3))]
    for node in cluster:
        node.program = "rejected-sharding"
    first.start()
    # With this many, the first node keeps some subscriptions and loses some topics.
    names = [f"t{at}" for at in range(24)]
    with Client(first.url) as client:
        for name in names:
            client.subscriptions().put(name, topics=names)
        for name in names:
            client.publish(name, name)
        for node in cluster[1:]:
            node.spawn()
        until_settled(cluster)
        until(lambda: any(text in first.log.read_text() for text in (DROPPED, POSTPONED)))
        assert DROPPED not in first.log.read_text()

        allow.touch()
        until(lambda: DROPPED in first.log.read_text())
        for name in names:
            with client.subscription(name) as jobs:
                received = set()
                while len(received) < len(names):
                    batch = jobs.fetch(len(names), 30)
                    assert batch, f"{name} received only {received}"
                    received |= {job.text for job in batch}
