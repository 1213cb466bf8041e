"""Clusters of real nodes: each its own process, ports and directory."""

import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.faults.node import NodeProcess
from tests.faults.nursery import Nursery

Pair = tuple[NodeProcess, NodeProcess]
DEADLINE_S = 60
# Of a node that keeps no messages, and passes requests on.
DOOR = {"SPRAWL_STORAGE_DISK_ENABLED": "false"}


def until(condition: Callable[[], Any], seconds: float = DEADLINE_S) -> Any:
    """What the condition gives once that is true; it is asked again and again until then."""
    began_s = time.monotonic()
    while not (found := condition()):
        waited_s = time.monotonic() - began_s
        assert waited_s < seconds, f"not so within {seconds} s"
        # A question takes milliseconds of the processors that the nodes need.
        time.sleep(min(0.01 + waited_s / 5, 0.05))
    return found


class Nodes:
    """Makes nodes, by name; all are gone after the test."""

    def __init__(self, folder: Path, nursery: Nursery | None = None) -> None:
        self._folder = folder
        self._nursery = nursery
        self.all: list[NodeProcess] = []

    def make(self, name: str, *seeds: NodeProcess, **settings: str) -> NodeProcess:
        """A node that is not started."""
        if seeds:
            named = ",".join(f"127.0.0.1:{node.bind_port}" for node in seeds)
            settings = {"SPRAWL_CLUSTER_SEEDS": named, **settings}
        settings = {"SPRAWL_NODE_ID": name, **settings}
        node = NodeProcess(self._folder / name, self._folder / f"{name}.log", settings)
        node.nursery = self._nursery
        self.all.append(node)
        return node

    def start(self, name: str, *seeds: NodeProcess, **settings: str) -> NodeProcess:
        """A node that is ready."""
        node = self.make(name, *seeds, **settings)
        node.start()
        return node

    def close(self) -> None:
        """Ends all that run."""
        for node in self.all:
            node.close()


@pytest.fixture
def nodes(tmp_path: Path, nursery: Nursery) -> Iterator[Nodes]:
    made = Nodes(tmp_path, nursery)
    yield made
    made.close()
    # Shown where the test has failed: its folder is gone after three more runs.
    for log in sorted(tmp_path.glob("*.log")):
        print(f"== {log.name}", *log.read_text(errors="replace").splitlines()[-40:], sep="\n")  # noqa: T201


def ask(node: NodeProcess, path: str, **more: Any) -> Any:
    """What the node answers to a GET, as JSON; one that is refused while leaders change is sent again, as clients do."""
    answer = unrefused(lambda: httpx.get(node.url + path, timeout=60, **more))
    assert answer.status_code == 200, answer.text
    return answer.json()


def until_both_hold(pair: Pair) -> None:
    """Returns once each node knows that both hold all slots, and vote."""

    def is_so(node: NodeProcess) -> bool:
        try:
            members = ask(node, "/v1/cluster")["members"]
        except httpx.TransportError:
            # It starts itself again with a copy of the log.
            return False
        return [(m["replicas"], m["voter"]) for m in members] == [(4_096, True)] * 2

    for node in pair:
        until(lambda node=node: is_so(node))


def until_all_vote(nodes: Collection[NodeProcess]) -> None:
    """Returns once each knows that all of them vote, and none stops: only then may one be lost."""
    for node in nodes:
        until(lambda node=node: _active_voters(node) == len(nodes))


def _active_voters(node: NodeProcess) -> int:
    return sum(m["voter"] and m["state"] == "active" for m in ask(node, "/v1/cluster")["members"])


def unrefused(request: Callable[[], httpx.Response]) -> httpx.Response:
    """The first answer that is no 503: a machine that stalls for a second has an election, and that says that nothing was done."""

    def answered() -> httpx.Response | None:
        answer = request()
        return None if answer.status_code == 503 else answer

    answer: httpx.Response = until(answered)
    return answer


def loads(node: NodeProcess) -> list[dict[str, Any]]:
    """What each member has to do, by the word of this node; returns once all have answered it."""

    def told() -> Any:
        found = [member["load"] for member in ask(node, "/v1/cluster?load=true")["members"]]
        return None if None in found else found

    found: list[dict[str, Any]] = until(told)
    return found


def publish(node: NodeProcess, topic: str, payload: str, **more: Any) -> httpx.Response:
    return httpx.post(f"{node.url}/v1/topics/{topic}/messages", content=payload, timeout=60, **more)


def store(node: NodeProcess, topic: str, payload: str, **more: Any) -> None:
    """Publishes, again where that is refused; on return it is stored."""
    answer = unrefused(lambda: publish(node, topic, payload, **more))
    assert answer.status_code == 201, answer.text


def payloads(node: NodeProcess, topic: str) -> list[str]:
    """Everything in the topic, page by page."""
    found: list[str] = []
    place, is_more = "earliest", True
    while is_more:
        page = ask(node, f"/v1/topics/{topic}/messages?from={place}")
        found += [message["payload"] for message in page["messages"]]
        place, is_more = f"cursor:{page['cursor']}", not page["up_to_date"]
    return found
