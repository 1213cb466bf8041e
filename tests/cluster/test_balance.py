"""Manual and forecast-driven rebalancing of slot leadership, and the record of its moves."""

import itertools
import json
import time

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish
from tests.support.api.cluster_status import replicas
from tests.support.fakes.burst_loads import history_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.nodes.sprawlctl import ctl
from tests.support.nodes.variants.balancing import load_history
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
    # The move was recorded by the previous coordinator.
    oldest = until(lambda: ask(three[2], "/v1/cluster/moves")["moves"])[-1]
    assert (oldest["from"], oldest["cause"]) == ("one", "manual")


@pytest.mark.long
def test_a_forecast_moves_leaders_before_the_load_arrives(nodes: Nodes) -> None:
    cluster = start_sharded(nodes, 4, "balancing", BALANCING_SPEED="12")
    busy = cluster[1]
    slots = [at for at, row in enumerate(slot_rows(busy)) if at and row["leader"] == "n1"][:3]
    assert ask(busy, "/v1/cluster/moves") == {"moves": []}

    def completed() -> list[dict]:
        """Keep a burst imminent, however long the worker takes to start."""
        now = int(time.time()) // 5
        history = history_of(
            lambda minute: dict.fromkeys(slots, 50_000.0 * ((minute - now - 1) % 10 < 3)),
            range(now - 200, now),
        )
        load_history(busy.pid, busy.directory, {"slots": history.data()})
        moves = ask(cluster[3], "/v1/cluster/moves")["moves"]
        return [move for move in moves if move["status"] == "completed"]

    move = until(completed, timeout_s=180)[-1]
    assert (move["from"], move["cause"]) == ("n1", "forecast")
    assert set(move["slots"]) < set(slots)
    for node in cluster:
        until(lambda node=node: move in ask(node, "/v1/cluster/moves")["moves"])
    until(
        lambda: "n1 is forecast to go" in ctl(cluster[2], "cluster", "moves", "-o", "table").stdout
    )
