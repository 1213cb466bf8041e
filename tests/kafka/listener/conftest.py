"""Nodes with a Kafka port."""

import subprocess
import uuid
from contextlib import closing, contextmanager

import httpx
import pytest

from sprawl.testing import Cluster, Node
from tests.cluster.conftest import unrefused, until
from tests.kafka.wire import Wire
from tests.ports import free_port


def kafka_node(directory, **settings):
    return Node(directory, kafkaPort=free_port(), **settings)


@contextmanager
def kafka_cluster(directory, count=3):
    with closing(Cluster(directory, count)) as cluster:
        for node in cluster.nodes:
            node.settings["kafkaPort"] = free_port()
        cluster.start()

        def is_balanced(node):
            members = http(node, "GET", "/v1/cluster")["members"]
            return len(members) == count and all(m["voter"] and m["leads"] > 1300 for m in members)

        until(lambda: all(map(is_balanced, cluster.nodes)))
        yield cluster.nodes


def address(node):
    return f"127.0.0.1:{node.settings['kafkaPort']}"


def connect(node):
    return Wire(node.settings["kafkaPort"])


def http(node, method, path, **options):
    response = unrefused(lambda: httpx.request(method, node.url + path, timeout=60, **options))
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
def bootstrap(request, tmp_path_factory, node):
    """The only node, or one of three."""
    if request.param == 1:
        yield node
    else:
        with kafka_cluster(tmp_path_factory.mktemp("kafka")) as nodes:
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
