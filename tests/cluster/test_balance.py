"""On-demand rebalancing of slot leadership across three nodes."""

import itertools
import json

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish
from tests.support.api.cluster_status import replicas
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.single_leader
def test_busy_slots_are_rebalanced_under_load(nodes: Nodes) -> None:
    first = nodes.make("one")
    three = [first, nodes.make("two", first), nodes.make("three", first)]
    for node in three:
        node.start()
    until(lambda: all(replicas(node) == {3} for node in three))
    sent: dict[str, list[str]] = {f"t{at}": [] for at in range(12)}
    places = itertools.cycle(three)
    numbers = itertools.count()

    def publish_some() -> None:
        for topic, payloads_sent in sent.items():
            number, node = str(next(numbers)), next(places)
            headers = {"Idempotency-Key": number}
            until(lambda: publish(node, topic, number, headers=headers).is_success)  # noqa: B023
            payloads_sent.append(number)

    def has_partial_record() -> bool:
        """Request a rebalance through a node that is not the coordinator."""
        publish_some()
        response = httpx.post(f"{three[1].url}/v1/cluster:rebalance", timeout=60)
        return response.is_success and bool(response.json()["moves"])

    def leads() -> int:
        """Return the number of slots that the first node leads."""
        publish_some()
        members = ask(first, "/v1/cluster")["members"]
        return int(members[0]["leads"])

    until(has_partial_record)
    until(lambda: 0 < leads() < 4_096)
    assert json.loads(ctl(three[1], "cluster", "drain", "one", "-o", "json").stdout) == {
        "node_id": "one",
        "status": "draining",
    }
    until(lambda: leads() == 0)
    for (topic, numbers_sent), node in zip(sent.items(), places, strict=False):
        assert payloads(node, topic) == numbers_sent
    reported = ctl(three[2], "cluster", "rebalance", "--dry-run", "-o", "json")
    assert json.loads(reported.stdout)["dry_run"] is True
