"""Continuous leadership transfers are visible to clients only as latency."""

import itertools
import random
import time

import httpx
import pytest

from tests.support.api.calls import payloads, publish
from tests.support.api.cluster_status import leaders
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_TOPICS = tuple(f"t{number}" for number in range(12))
# Long enough for several leadership transfers.
_WATCHED_S = 10


@pytest.fixture
def three(nodes: Nodes) -> list[NodeProcess]:
    """Start three nodes that each replicate every slot and lead some."""
    made = [nodes.make("one")]
    made += [nodes.make(name, made[0]) for name in ("two", "three")]
    for node in made:
        node.program = "transferring"
        node.start()
    until(lambda: len(leaders(made[0])) > 1)
    return made


class Publisher:
    """Publishes numbers to random topics and nodes, retrying each until it is acknowledged."""

    def __init__(self) -> None:
        self.sent: dict[str, list[str]] = {topic: [] for topic in _TOPICS}
        self.refused = 0
        self._numbers = itertools.count()
        self._draw = random.Random(1)

    def publish(self, nodes: list[NodeProcess]) -> None:
        number, topic = str(next(self._numbers)), self._draw.choice(_TOPICS)

        def is_taken() -> bool:
            node = self._draw.choice(nodes)
            try:
                response = publish(node, topic, number, headers={"Idempotency-Key": number})
            except httpx.TransportError:
                return False
            self.refused += response.status_code == 503
            assert response.status_code in {200, 201, 503, 504}, response.text
            return response.status_code in {200, 201}

        until(is_taken)
        self.sent[topic].append(number)


@pytest.mark.long
@pytest.mark.single_leader
def test_publishes_during_leadership_transfers_are_stored_once_and_in_order(
    three: list[NodeProcess],
) -> None:
    publisher = Publisher()
    end_s, met = time.monotonic() + _WATCHED_S, set[str]()
    while time.monotonic() < end_s or len(met) < 3:
        for _ in range(20):
            publisher.publish(three)
        met |= leaders(three[0])
    # A publish waits for the slot's next leader, which occasionally times out on a slow machine.
    assert publisher.refused * 20 <= sum(map(len, publisher.sent.values()))
    killed = three[1]
    killed.kill()
    for _ in range(100):
        publisher.publish([three[0], three[2]])
    killed.start()
    for _ in range(100):
        publisher.publish(three)
    for node in three:
        for topic in _TOPICS:
            until(lambda: payloads(node, topic) == publisher.sent[topic])  # noqa: B023 # it has run before the next
