"""Fixtures for clusters of real nodes, each with its own process, ports and directory."""

import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.faults.fork_server import ForkServer
from tests.faults.node import NodeProcess

Pair = tuple[NodeProcess, NodeProcess]
DEADLINE_S = 60
# A diskless node. In a cluster with disks, it is a proxy that stores no messages.
DISKLESS = {"SPRAWL_STORAGE_DISK_ENABLED": "false"}


def until(condition: Callable[[], Any], seconds: float = DEADLINE_S) -> Any:
    """Poll ``condition`` until it is truthy and return its value."""
    began_s = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - began_s
        assert waited_s < seconds, f"not so within {seconds} s"
        # Each poll costs milliseconds of CPU time that the nodes need.
        time.sleep(min(0.01 + waited_s / 5, 0.05))
    return found


class Nodes:
    """Creates nodes by name and cleans them up after the test."""

    def __init__(self, folder: Path, fork_server: ForkServer | None = None) -> None:
        self._folder = folder
        self._fork_server = fork_server
        self.all: list[NodeProcess] = []

    def make(self, name: str, *seeds: NodeProcess, **settings: str) -> NodeProcess:
        """Create a node without starting it.

        The first node keeps leading all slots, so that a scenario knows which node to stop.
        ``tests.cluster.sharded`` starts clusters that spread their leaders.
        """
        if seeds:
            named = ",".join(f"127.0.0.1:{node.bind_port}" for node in seeds)
            settings = {"SPRAWL_CLUSTER_SEEDS": named, **settings}
        settings = {"SPRAWL_NODE_ID": name, "SPRAWL_SPREAD_LEADERS": "false", **settings}
        node = NodeProcess(self._folder / name, self._folder / f"{name}.log", settings)
        node.fork_server = self._fork_server
        self.all.append(node)
        return node

    def start(self, name: str, *seeds: NodeProcess, **settings: str) -> NodeProcess:
        """Start a node and wait until it is ready."""
        node = self.make(name, *seeds, **settings)
        node.start()
        return node

    def close(self) -> None:
        """Kill all running nodes."""
        for node in self.all:
            node.close()


@pytest.fixture
def nodes(tmp_path: Path, fork_server: ForkServer) -> Iterator[Nodes]:
    made = Nodes(tmp_path, fork_server)
    yield made
    made.close()
    # Print the logs for failure reports: pytest deletes the directory after three more runs.
    for log in sorted(tmp_path.glob("*.log")):
        print(f"== {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")  # noqa: T201


def ask(node: NodeProcess, path: str, **more: Any) -> Any:
    """GET a path and return the JSON body, retrying during leader changes."""
    response = retry_unavailable(lambda: httpx.get(node.url + path, timeout=60, **more))
    assert response.status_code == 200, response.text
    return response.json()


def until_both_replicate(pair: Pair) -> None:
    """Wait until both nodes report that both are voters and replicate every slot."""

    def is_so(node: NodeProcess) -> bool:
        try:
            members = ask(node, "/v1/cluster")["members"]
        except httpx.TransportError:
            # A node may restart itself to replace its log.
            return False
        return [(m["replicas"], m["voter"]) for m in members] == [(4_096, True)] * 2

    for node in pair:
        until(lambda node=node: is_so(node))


def until_all_vote(nodes: Collection[NodeProcess]) -> None:
    """Wait until every node sees all nodes as active voters, so that one can safely fail."""
    for node in nodes:
        until(lambda node=node: _active_voters(node) == len(nodes))


def _active_voters(node: NodeProcess) -> int:
    return sum(m["voter"] and m["state"] == "active" for m in ask(node, "/v1/cluster")["members"])


def retry_unavailable(request: Callable[[], httpx.Response]) -> httpx.Response:
    """Return the first response that is not a 503.

    A one-second stall triggers an election. A 503 means the request had no effect.
    """

    def answered() -> httpx.Response | None:
        response = request()
        return None if response.status_code == 503 else response

    response: httpx.Response = until(answered)
    return response


def loads(node: NodeProcess) -> list[dict[str, Any]]:
    """Return each member's load as this node reports it, once all members have responded."""

    def told() -> Any:
        found = [member["load"] for member in ask(node, "/v1/cluster?load=true")["members"]]
        return None if None in found else found

    found: list[dict[str, Any]] = until(told)
    return found


def publish(node: NodeProcess, topic: str, payload: str, **more: Any) -> httpx.Response:
    return httpx.post(f"{node.url}/v1/topics/{topic}/messages", content=payload, timeout=60, **more)


def store(node: NodeProcess, topic: str, payload: str, **more: Any) -> None:
    """Publish a message, retrying rejections until it is stored."""
    response = retry_unavailable(lambda: publish(node, topic, payload, **more))
    assert response.status_code == 201, response.text


def payloads(node: NodeProcess, topic: str) -> list[str]:
    """Read all payloads of the topic, following pagination."""
    found: list[str] = []
    place, is_more = "earliest", True
    while is_more:
        page = ask(node, f"/v1/topics/{topic}/messages?from={place}")
        found += [message["payload"] for message in page["messages"]]
        place, is_more = f"cursor:{page['cursor']}", not page["up_to_date"]
    return found
