"""A single node and a three-node cluster, reached directly or through nginx."""

import uuid

import httpx
import pytest

from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.sharded import until_settled
from tests.support.programs.nginx import nginx_proxy


@pytest.fixture(
    scope="module", params=[1, pytest.param(3, marks=pytest.mark.long)], ids=["single", "cluster"]
)
def node_urls(request, tmp_path_factory):
    """In the cluster each node leads a third of the slots, so most requests are forwarded."""
    nodes = Nodes(tmp_path_factory.mktemp("interop"), no_failover=request.param > 1)
    try:
        for name in "abc"[: request.param]:
            nodes.start(name, *nodes.all[:1], SPRAWL_PUSH_ALLOW="127.0.0.1")
        if request.param > 1:
            until_all_vote(nodes.all)
            until_settled(nodes.all)
        yield [node.url for node in nodes.all]
    finally:
        nodes.close()


@pytest.fixture(scope="module")
def http(node_urls):
    with httpx.Client(base_url=node_urls[-1], timeout=60) as client:
        yield client


@pytest.fixture
def proxy_url(node_urls):
    with nginx_proxy(node_urls) as url:
        yield url


@pytest.fixture(params=["direct", pytest.param("nginx", marks=pytest.mark.needs("nginx"))])
def base_url(request, node_urls):
    return node_urls[-1] if request.param == "direct" else request.getfixturevalue("proxy_url")


@pytest.fixture
def topic(http):
    name = f"t{uuid.uuid4().hex}"
    http.put(f"/v1/topics/{name}", json={"partitions": 4}).raise_for_status()
    return name


@pytest.fixture
def path(topic):
    return f"/v1/topics/{topic}/messages"
