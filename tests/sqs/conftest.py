"""Nodes and boto3 clients that the SQS tests share."""

import pytest

from tests.sqs.support import SDK_ENVIRONMENT, connect, start_cluster, with_sqs_port
from tests.support.nodes.cluster import Nodes, close_and_report, nodes

__all__ = ["nodes"]


@pytest.fixture(scope="package", autouse=True)
def _isolated_sdk():
    with pytest.MonkeyPatch.context() as patch:
        for name, value in SDK_ENVIRONMENT.items():
            patch.setenv(name, value)
        yield


@pytest.fixture(scope="package")
def shared_nodes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sqs")
    yield from close_and_report(Nodes(folder, no_failover=True), folder)


@pytest.fixture(scope="package")
def node(shared_nodes):
    return shared_nodes.start("single", **with_sqs_port())


@pytest.fixture(scope="package")
def four_nodes(shared_nodes):
    return start_cluster(shared_nodes, 4)


class RoundRobin:
    """A client behind a load balancer, which sends each request to the next node."""

    def __init__(self, clients):
        self._clients = clients

    def __getattr__(self, name):
        self._clients.append(self._clients.pop(0))
        return getattr(self._clients[0], name)


@pytest.fixture(scope="package", params=["one_node", "four_nodes"])
def servers(request):
    if request.param == "four_nodes":
        return request.getfixturevalue("four_nodes")
    return [request.getfixturevalue("node")]


@pytest.fixture(scope="package")
def sqs(servers):
    clients = [connect(server) for server in servers]
    yield RoundRobin(clients)
    for client in clients:
        client.close()
