"""Clusters of real nodes, each with its own process, ports and directory."""

from collections.abc import Collection, Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.api.calls import ask
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

Pair = tuple[NodeProcess, NodeProcess]
# A diskless node. In a cluster with disks, it is a proxy that stores no messages.
DISKLESS = {"SPRAWL_STORAGE_DISK_ENABLED": "false"}


class Nodes:
    """Creates nodes by name and cleans them up after the test.

    Attributes:
        single_leader: The first node keeps leading all slots, so a test knows which node to stop.
        no_failover: The test needs no failure detection, so the nodes tolerate a busy machine.
    """

    def __init__(
        self, folder: Path, *, single_leader: bool = False, no_failover: bool = False
    ) -> None:
        self._folder = folder
        self.single_leader = single_leader
        self.no_failover = no_failover
        self.all: list[NodeProcess] = []

    def make(self, name: str, *seeds: NodeProcess, **settings: str) -> NodeProcess:
        """Create a node without starting it."""
        if self.single_leader:
            settings = {"SPRAWL_SPREAD_LEADERS": "false", **settings}
        if seeds:
            named = ",".join(f"127.0.0.1:{node.bind_port}" for node in seeds)
            settings = {"SPRAWL_CLUSTER_SEEDS": named, **settings}
        settings = {"SPRAWL_NODE_ID": name, **settings}
        node = NodeProcess(self._folder / name, self._folder / f"{name}.log", settings)
        node.tolerates_stalls = self.no_failover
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
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Nodes]:
    """Provide ``Nodes``, with the options that the test has as markers."""
    marker = request.node.get_closest_marker
    options = {name: marker(name) is not None for name in ("single_leader", "no_failover")}
    yield from close_and_report(Nodes(tmp_path, **options), tmp_path)


def close_and_report(made: Nodes, folder: Path) -> Iterator[Nodes]:
    """Yield the nodes to a fixture, then kill them and print their logs in ``folder``."""
    yield made
    made.close()
    # Print the logs for failure reports: pytest deletes the directory after three more runs.
    for log in sorted(folder.glob("*.log")):
        print(f"== {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")  # noqa: T201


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
