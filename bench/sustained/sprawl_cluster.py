"""Start Sprawl nodes on default settings."""

import json
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from bench.nodes import READY_S, has_spread_leaders, until
from bench.peers.measure import Invalid, binary_of
from bench.peers.process import Launch, Server, returns_200
from bench.peers.systems import SYSTEMS
from bench.sustained.credentials import HOST, Credentials
from bench.sustained.topic import NAME, Topic
from tests.support.ports import free_ports

# Divided among the nodes.
DISK_QUOTA_BYTES = 12 << 30
# The settings of a node whose log only grows.
LARGE_QUOTA = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(48 << 30)}
REPLICAS_MAX = 3
_JOIN_S = 600

Restore = Callable[[Path, int], None]
"""Creates a node's data directory, given its path and the cluster port."""


def _security_flags(directory: Path) -> dict[str, Path]:
    """Return the flags for TLS and tokens for clients, and mutual TLS between nodes."""
    return {
        "tlsCert": directory / "tls.crt",
        "tlsKey": directory / "tls.key",
        "authFile": directory / "auth.conf",
        "clusterSecretFile": directory / "cluster.secret",
        "clusterTlsDir": directory,
    }


class Node:
    """A running node. ``wrapper`` is a command that executes the node's command line."""

    def __init__(
        self,
        directory: Path,
        cores: Sequence[int],
        settings: Mapping[str, str],
        wrapper: Sequence[str],
        credentials: Credentials | None = None,
        *,
        restore: Restore | None = None,
    ) -> None:
        self.credentials = credentials
        self.port, self.kafka_port, self.cluster_port, self.health_port = free_ports(4)
        flags = {
            "httpAddr": "127.0.0.1",
            "bindAddr": "127.0.0.1",
            "httpPort": self.port,
            "kafkaPort": self.kafka_port,
            "bindPort": self.cluster_port,
            "healthPort": self.health_port,
            **(_security_flags(credentials.directory) if credentials else {}),
        }
        command = [*wrapper, binary_of(SYSTEMS["sprawl"]), *(f"-{k}={v}" for k, v in flags.items())]
        ready = f"http://127.0.0.1:{self.health_port}/ready"
        directory.mkdir()
        if restore is not None:
            restore(directory / "data" / str(self.cluster_port), self.cluster_port)
        launch = Launch(command, lambda: returns_200(ready), settings)
        self._start = lambda: Server(launch, directory, *cores)
        self.server = self._start()

    def start_again(self) -> None:
        """Start a killed node with its data directory, and wait until it is ready."""
        self.server = self._start()

    def kill(self) -> None:
        """Send SIGKILL to the node and its worker processes."""
        self.server.kill()

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request and return its JSON response, or raise ``Invalid``."""
        data = "" if body is None else json.dumps(body)
        connection, headers = HTTPConnection(HOST, self.port, timeout=60), {}
        if (credentials := self.credentials) is not None:
            connection = HTTPSConnection(
                HOST, self.port, timeout=60, context=credentials.tls_context
            )
            headers["Authorization"] = f"Bearer {credentials.admin_token}"
        try:
            with closing(connection):
                connection.request(method, path, data, headers)
                received = connection.getresponse()
                status, response = received.status, received.read()
        except (OSError, HTTPException) as error:
            raise Invalid(f"{method} {path} failed: {error!r}") from error
        if not 200 <= status < 300:
            raise Invalid(f"{method} {path} returned {status}: {response[:300]!r}")
        return json.loads(response)

    def is_settled(self, count: int) -> bool:
        """Return whether ``count`` nodes have their share of the replicas and leaders."""
        try:
            members = self.request("GET", "/v1/cluster")["members"]
        except Invalid:
            return False
        if not has_spread_leaders(members, count):
            return False
        slots = self.request("GET", "/v1/slots")["slots"]
        return all(len(row["isr"]) == min(count, REPLICAS_MAX) for row in slots)

    def metrics(self) -> dict[str, float]:
        """Return the node's metrics, without their ``sprawl_`` prefix."""
        url = f"http://127.0.0.1:{self.health_port}/metrics"
        with urllib.request.urlopen(url, timeout=60) as response:
            lines = response.read().decode().splitlines()
        pairs = (line.rsplit(" ", 1) for line in lines if line.startswith("sprawl_"))
        return {name.removeprefix("sprawl_"): float(value) for name, value in pairs}


@dataclass(frozen=True)
class SprawlCluster:
    """One or more running nodes."""

    nodes: Sequence[Node]

    @property
    def servers(self) -> list[Server]:
        return [node.server for node in self.nodes]

    def create_topic(self, *, name: str = NAME, **config: object) -> Topic:
        """Create the benchmark topic with these fields of ``PUT /v1/topics/{topic}``."""
        node, replicas = self.nodes[0], min(len(self.nodes), REPLICAS_MAX)
        node.request("PUT", f"/v1/topics/{name}", config)
        return Topic.find(node.kafka_port, replicas, name, node.credentials)

    def http_addresses(self, topic: Topic) -> list[str]:
        """Return the HTTP address of each partition's leader."""
        ports = {node.kafka_port: node.port for node in self.nodes}
        return [f"127.0.0.1:{ports[port]}" for port in topic.ports]

    def has_reclaimed_space(self) -> bool:
        """Return True if every node that uses its disk has deleted over a third of its log windows."""
        on_disk = (one for one in map(Node.metrics, self.nodes) if one.get("disk_commits_total"))
        return all(2 * one["disk_windows_dropped_total"] > one["disk_windows"] for one in on_disk)


@contextmanager
def start_sprawl(
    directory: Path,
    count: int,
    cores: Sequence[int],
    settings: Mapping[str, str] | None = None,
    wrapper: Sequence[str] = (),
    credentials: Credentials | None = None,
    *,
    restore: Restore | None = None,
) -> Iterator[SprawlCluster]:
    """Start ``count`` nodes and yield them once their replicas and leaders have settled.

    ``restore`` applies to the first node.
    """
    variables = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(DISK_QUOTA_BYTES // count), **(settings or {})}
    nodes: list[Node] = []
    with ExitStack() as stack:
        for index in range(count):
            nodes.append(
                Node(
                    directory / f"sprawl-{index}",
                    cores,
                    variables,
                    wrapper,
                    credentials,
                    restore=None if index else restore,
                )
            )
            stack.callback(nodes[-1].kill)
            variables = variables | {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{nodes[0].cluster_port}"}
        until(
            lambda: count == 1 or all(node.is_settled(count) for node in nodes),
            _JOIN_S if restore else READY_S,
        )
        yield SprawlCluster(nodes)
