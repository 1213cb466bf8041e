"""Three nodes that each lead a third of the slots, and have one bucket."""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import httpx
import pytest

from sprawl._native import slot_of
from tests.support.api.calls import ask, payloads, publish
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

NAMES = ("a", "b", "c")
# One for each node.
TOPICS = {NAMES[slot_of(f"t{number}", 0) % len(NAMES)]: f"t{number}" for number in range(20)}


def cloud_of(node: NodeProcess) -> Any:
    return ask(node, "/v1/tiers")["tiers"][-1]


def publish_and_move(node: NodeProcess, topics: Iterable[str], payload: str) -> None:
    for topic in topics:
        key = {"Idempotency-Key": payload}
        until(lambda: publish(node, topic, payload, headers=key).is_success)  # noqa: B023 # it has run before the next
    body = {"topic": topic, "tier": "cloud"}
    until(lambda: httpx.post(f"{node.url}/store/tiers", json=body, timeout=60).is_success)


@pytest.mark.needs("duckdb")
@pytest.mark.timeout(300)
@pytest.mark.long
@pytest.mark.single_leader
def test_each_leader_uploads_and_a_coordinator_without_its_store_steps_down(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects, empty = tmp_path / "objects", tmp_path / "empty"
    objects.mkdir()
    empty.mkdir()
    made: list[NodeProcess] = []
    for name in NAMES:
        (tmp_path / f"{name}.share").symlink_to(objects)
        made.append(nodes.make(name, *made[:1], **settings_of(tmp_path / f"{name}.share")))
    coordinator, _, last = made
    coordinator.program = "spread-fast-step-down"
    for node in made:
        node.start()
    until(lambda: len(ask(coordinator, "/v1/slots")["slots"]) == 4_096)
    publish_and_move(coordinator, TOPICS.values(), "first")
    until(lambda: cloud_of(coordinator)["segments"] >= len(NAMES))
    assert all(cloud_of(node)["uploaded_bytes"] > 0 for node in made)

    # Simulate an unmounted network share. The coordinator has nothing to upload, so only the other
    # nodes' commits fail.
    (tmp_path / "a.share").unlink()
    (tmp_path / "a.share").symlink_to(empty)
    publish_and_move(last, [TOPICS["b"], TOPICS["c"]], "second")
    until(lambda: all(row["leader"] in {"b", "c"} for row in ask(last, "/v1/slots")["slots"]))
    assert cloud_of(coordinator)["state"] == "degraded"
    successor = made[NAMES.index(ask(last, "/v1/slots")["slots"][0]["leader"])]
    publish_and_move(successor, [TOPICS["a"]], "second")
    until(lambda: cloud_of(successor)["waiting_windows"] == 0)
    assert [payloads(last, topic) for topic in TOPICS.values()] == [["first", "second"]] * len(
        NAMES
    )
    nodes.close()
    assert rows_of(objects, "select count(*) from messages") == [(2 * len(NAMES),)]
    assert not list(empty.iterdir())
