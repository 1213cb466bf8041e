"""No data is lost when a fourth node joins under load and two original nodes then fail in turn."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest

from tests.support.api.calls import payloads
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_SLOTS_COUNT = 4_096
_TOPICS = tuple(f"t{number}" for number in range(6))


class _Clients:
    """Tracks acked messages by topic and queries the nodes. Idempotency keys make retries safe."""

    def __init__(self, http: httpx.Client) -> None:
        self.nodes: list[NodeProcess] = []
        self.sent: dict[str, list[str]] = {topic: [] for topic in _TOPICS}
        self._http = http
        self._numbers = itertools.count()

    def until(self, condition: Callable[[], bool]) -> None:
        """Publish to all topics through all nodes until the condition holds."""

        def is_so() -> bool:
            for topic, node in zip(_TOPICS, itertools.cycle(self.nodes), strict=False):
                self.publish(topic, node)
            return condition()

        until(is_so)

    def publish(self, topic: str, node: NodeProcess) -> None:
        """Publish the next message, retrying until it is acknowledged."""
        number = str(next(self._numbers))
        url, key = f"{node.url}/v1/topics/{topic}/messages", {"Idempotency-Key": number}

        def is_taken() -> bool:
            try:
                return self._http.post(url, content=number, headers=key).is_success
            except httpx.TransportError:
                # A node may restart itself to replace its log.
                return False

        until(is_taken)
        self.sent[topic].append(number)

    def ask(self, path: str) -> Any:
        """Return the first node's response."""
        return self._http.get(self.nodes[0].url + path).raise_for_status().json()

    def copies(self) -> dict[str, int]:
        """Return the assigned slot count per node, or nothing while a slot has over three replicas."""
        if any(len(row["replicas"]) != 3 for row in self.ask("/v1/slots")["slots"]):
            return {}
        members = self.ask("/v1/cluster")["members"]
        return {member["node_id"]: member["replicas"] for member in members if member["replicas"]}

    def voters(self) -> set[str]:
        """Return the Raft voters."""
        members = self.ask("/v1/cluster")["members"]
        return {member["node_id"] for member in members if member["voter"]}

    def leaders(self) -> set[str]:
        """Return the nodes that lead slots."""
        return {row["leader"] for row in self.ask("/v1/slots")["slots"]}

    def is_shared_by(self, name: str) -> bool:
        """Request a rebalance and return True if the node leads any slots."""
        self._http.post(f"{self.nodes[0].url}/v1/cluster:rebalance")
        return name in self.leaders()

    def check(self) -> None:
        """Assert that every node returns the acknowledged messages once and in order."""
        for node, (topic, sent) in itertools.product(self.nodes, self.sent.items()):
            assert payloads(node, topic) == sent


@pytest.fixture
def clients() -> Iterator[_Clients]:
    with httpx.Client(timeout=60) as http:
        yield _Clients(http)


@pytest.mark.long
def test_a_fourth_node_joins_and_two_others_fail_in_turn(nodes: Nodes, clients: _Clients) -> None:
    first = nodes.make("one")
    four = [first, *(nodes.make(name, first) for name in ("two", "three", "four"))]
    for node in four:
        node.program = "fast-reassign"
    first.start()
    clients.publish("t0", first)
    # After this the log cannot be rebuilt from its entries alone, so new nodes need a snapshot.
    first.kill()
    for node in four[:3]:
        node.start()
        clients.nodes.append(node)
    clients.until(lambda: clients.is_shared_by("three"))

    four[3].start()
    clients.until(lambda: len(clients.copies()) == 4)
    clients.nodes.append(four[3])
    clients.until(lambda: 0.15 < clients.copies().get("four", 0) / (3 * _SLOTS_COUNT) < 0.3)
    clients.until(lambda: clients.is_shared_by("four"))
    clients.check()

    for lost in (four[1], first):
        clients.nodes.remove(lost)
        lost.kill()
        living = {node.name for node in clients.nodes}
        clients.until(lambda: clients.leaders() <= living)  # noqa: B023 # it has run before the next
        if len(living) == 3:
            # Every remaining node replicates every slot, so another node can fail.
            clients.until(lambda: clients.copies() == dict.fromkeys(living, _SLOTS_COUNT))  # noqa: B023
            clients.until(lambda: clients.voters() == living)  # noqa: B023
        clients.check()

    for back in (first, four[1]):
        back.start()
        clients.nodes.append(back)
    clients.until(lambda: len(clients.copies()) == 4)
    clients.check()
