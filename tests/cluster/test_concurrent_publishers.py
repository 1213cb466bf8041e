"""Concurrent single publishes share commits, and keep their offsets and retention limit."""

import json
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.support.api.calls import call, payloads, store
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

CONNECTIONS, ROUNDS, RETAINED = 32, 20, 10
TEXT = {"Content-Type": "text/plain"}


def publish_concurrently(cluster, topic):
    call(cluster[0], "PUT", f"topics/{topic}", retention={"count": RETAINED})
    store(cluster[0], topic, "first")
    by_offset = {}
    with ExitStack() as stack:
        hosts = [node.url.removeprefix("http://") for node in cluster]
        connections = [
            stack.enter_context(closing(HTTPConnection(host, timeout=60)))
            for host in hosts * (CONNECTIONS // len(hosts))
        ]
        for round_index in range(ROUNDS):
            sent = {one: f"m{round_index}-{index}" for index, one in enumerate(connections)}
            for connection, payload in sent.items():
                connection.request("POST", f"/v1/topics/{topic}/messages", payload, TEXT)
            for connection, payload in sent.items():
                by_offset[json.load(connection.getresponse())["offset"]] = payload
    offsets = range(min(by_offset), min(by_offset) + CONNECTIONS * ROUNDS)
    assert sorted(by_offset) == list(offsets)
    expected = [by_offset[offset] for offset in offsets[-RETAINED:]]
    until(lambda: all(payloads(node, topic) == expected for node in cluster))


@pytest.mark.medium
def test_one_node_stores_each_publish_once(nodes):
    node = nodes.make("n0")
    node.start()
    publish_concurrently([node], "t")


@pytest.mark.long
@pytest.mark.no_failover
def test_four_nodes_store_each_publish_once(nodes):
    publish_concurrently(start_sharded(nodes, 4), "t")
