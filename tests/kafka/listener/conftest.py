"""Nodes with a Kafka port."""

import subprocess
import uuid
from contextlib import closing, contextmanager

import httpx
import pytest

from sprawl.testing import Node
from tests.cluster.conftest import Nodes, retry_unavailable
from tests.cluster.test_delivery import spread
from tests.kafka.wire import Wire
from tests.ports import free_port


def kafka_node(directory, **settings):
    return Node(directory, kafkaPort=free_port(), **settings)


class KafkaNodes(Nodes):
    def make(self, name, *seeds, **settings):
        return super().make(name, *seeds, SPRAWL_KAFKA_PORT=str(free_port()), **settings)


@contextmanager
def three_leaders(directory, fork_server):
    """Run three nodes that each lead a third of the slots."""
    with closing(KafkaNodes(directory, fork_server)) as nodes:
        yield list(spread(nodes).values())


def kafka_port(node):
    return int(node.settings.get("kafkaPort") or node.settings["SPRAWL_KAFKA_PORT"])


def address(node):
    return f"127.0.0.1:{kafka_port(node)}"


def connect(node):
    return Wire(kafka_port(node))


def http(node, method, path, **options):
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, timeout=60, **options)
    )
    assert response.is_success, response.text
    return response.json() if response.content else None


def kcat(node, *arguments, stdin=""):
    command = ["kcat", "-b", address(node), *arguments]
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


@pytest.fixture(scope="package")
def node(tmp_path_factory):
    with kafka_node(tmp_path_factory.mktemp("kafka")) as started:
        yield started
        assert "Traceback" not in started.log


@pytest.fixture(scope="package", params=[1, pytest.param(3, marks=pytest.mark.long)])
def bootstrap(request, tmp_path_factory, fork_server, node):
    """The only node, or one of three."""
    if request.param == 1:
        yield node
    else:
        with three_leaders(tmp_path_factory.mktemp("kafka"), fork_server) as nodes:
            yield nodes[-1]


@pytest.fixture
def wire(node):
    with connect(node) as connection:
        yield connection


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def topic(wire, name):
    assert not wire.metadata(name).topics[0].error_code
    return name
