"""Shared nodes and helpers for the tests of metrics and health."""

from contextlib import closing

import httpx
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from tests.support.api.calls import ask, retry_unavailable
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until


def start_cluster(nodes, *settings):
    """Start one node for each mapping of settings, and wait until the cluster is healthy."""
    for number, own in enumerate(settings):
        nodes.start(f"n{number}", *nodes.all[:1], **own)
    until_all_vote(nodes.all)
    until(lambda: all(m["replicas"] == 4_096 for m in ask(nodes.all[0], "/v1/cluster")["members"]))
    if len(nodes.all) >= 3:
        until_settled(nodes.all)
    until(lambda: not any(ask(node, "/health")["problems"] for node in nodes.all))
    return nodes.all


@pytest.fixture(scope="package", params=[1, 3], ids=["one-node", "three-nodes"])
def cluster(request, tmp_path_factory):
    with closing(
        Nodes(tmp_path_factory.mktemp("monitoring"), no_failover=request.param > 1)
    ) as nodes:
        yield start_cluster(nodes, *[{}] * request.param)
        assert not any("Traceback" in node.log.read_text() for node in nodes.all)


def call(node, method, path, **more):
    response = retry_unavailable(lambda: httpx.request(method, node.url + path, timeout=60, **more))
    assert response.is_success, response.text
    return response


def values(nodes, name, /, **labels):
    """Scrape the nodes and return the matching values of a metric."""
    accept = {"Accept": "application/openmetrics-text"}
    texts = (call(node, "GET", "/metrics", headers=accept).text for node in nodes)
    return [
        sample.value
        for text in texts
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name == f"sprawl_{name}" and labels.items() <= sample.labels.items()
    ]


def total(nodes, name, /, **labels):
    return sum(values(nodes, name, **labels))


def subscribe(node, name, partitions=1):
    call(node, "PUT", f"/v1/topics/{name}", json={"partitions": partitions})
    config = {"topics": [name], "from": "earliest", "retry": [0], "max_attempts": 2, "lease_s": 300}
    call(node, "PUT", f"/v1/subscriptions/{name}", json=config)


def pull(node, name, wait_s=30):
    page = call(node, "POST", f"/v1/subscriptions/{name}:pull", json={"max": 1, "wait_s": wait_s})
    return [message["ack_id"] for message in page.json()["messages"]]


def settle(node, name, verb):
    call(node, "POST", f"/v1/subscriptions/{name}:{verb}", json={"ack_ids": pull(node, name)})
