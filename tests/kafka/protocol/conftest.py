"""A shared node, and a shared cluster of four."""

from contextlib import closing

import pytest

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.kafka.protocol.client import Client
from tests.support.kafka.nodes import KafkaNodes, kafka_node
from tests.support.nodes.sharded import until_settled


@pytest.fixture(
    scope="package",
    params=[1, pytest.param(4, marks=pytest.mark.long)],
    ids=["one-node", "four-nodes"],
)
def brokers(request, tmp_path_factory):
    with closing(KafkaNodes(tmp_path_factory.mktemp("protocol"), no_failover=True)) as nodes:
        for number in range(request.param):
            nodes.make(f"n{number}", *nodes.all[:1]).start()
        if request.param > 1:
            until_settled(nodes.all)
        yield nodes.all


@pytest.fixture
def client(brokers):
    return Client(brokers)


@pytest.fixture
def secured(tmp_path):
    """A node with authentication, and the tokens of two admins."""
    auth = tmp_path / "auth"
    tokens = {name: create_token(auth, Principal(name, admin=True)) for name in ("a", "b")}
    with kafka_node(tmp_path, authFile=auth) as node:
        yield node, tokens
