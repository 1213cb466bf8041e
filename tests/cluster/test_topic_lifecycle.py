"""Partition growth and undelete on three nodes, across a failover."""

from contextlib import ExitStack

import httpx
import pytest

from sprawl.limits import PARTITIONS_MAX
from tests.support.api.calls import ask, payloads
from tests.support.api.cluster_status import replicas
from tests.support.api.topic_reads import (
    STREAMS,
    drain,
    open_stream,
    publish_keyed,
    read_pages,
    resize,
    take,
)
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until


def leaders(cluster):
    return {row["leader"] for node in cluster for row in ask(node, "/v1/slots")["slots"]}


@pytest.mark.long
def test_growth_and_undelete_survive_a_failover(nodes):
    first = nodes.start("one")
    cluster = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in cluster))
    until_all_vote(cluster)
    leader, *survivors = cluster = leader_first(cluster, "wide")
    with httpx.Client(base_url=cluster[1].url, timeout=60) as http, ExitStack() as stack:
        resize(http, "orders", 4)
        http.put("/v1/subscriptions/s", json={"topics": ["orders"]}).raise_for_status()
        old = publish_keyed(http, "orders", "old", 20)
        http.delete("/v1/topics/orders").raise_for_status()
        new = publish_keyed(http, "orders", "new", 5)
        restored = http.post("/v1/topics/orders:undelete?rename=true").json()["name"]

        resize(http, "wide", 1)
        streams = [stack.enter_context(open_stream(http, "wide", form)) for form in STREAMS]
        resize(http, "wide", PARTITIONS_MAX)
        before = publish_keyed(http, "wide", "a", 300)
        assert [take(stream, 300)[0] for stream in streams] == [before] * len(streams)

        leader.kill()
        until(lambda: leaders(survivors) <= {node.name for node in survivors})
        until(lambda: http.get("/v1/topics/wide/messages").status_code == 200)
        after = publish_keyed(http, "wide", "b", 300)
        assert [take(stream, 300)[0] for stream in streams] == [after] * len(streams)
        assert read_pages(http, "wide")[0] == before + after

        leader.start()
        for node in cluster:
            assert (sorted(payloads(node, restored)), payloads(node, "orders")) == (old, new)
        assert drain(http, "s", 25) == new + old
