"""Nodes with a Kafka port, and clients for them."""

import subprocess
from contextlib import closing, contextmanager

import httpx

from sprawl.testing import Node
from tests.support.api.calls import retry_unavailable
from tests.support.kafka.wire import Wire
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.three_nodes import start_spread
from tests.support.polling import until
from tests.support.ports import free_port


def kafka_node(directory, **settings):
    return Node(directory, kafkaPort=free_port(), **settings)


class KafkaNodes(Nodes):
    def make(self, name, *seeds, **settings):
        return super().make(name, *seeds, SPRAWL_KAFKA_PORT=str(free_port()), **settings)


@contextmanager
def three_leaders(directory, *, no_failover=False):
    """Run three nodes that each lead a third of the slots."""
    with closing(KafkaNodes(directory, no_failover=no_failover)) as nodes:
        yield list(start_spread(nodes).values())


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


def evict(node, topic):
    http(node, "POST", "/store/tiers", json={"topic": topic, "tier": "disk"})
    described = lambda: http(node, "GET", f"/v1/topics/{topic}")["partitions"]  # noqa: E731
    until(lambda: not any(one["tiers"]["memory"]["messages"] for one in described()))


def kcat(node, *arguments, stdin=""):
    command = ["kcat", "-b", address(node), *arguments]
    result = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=60, check=False
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()
