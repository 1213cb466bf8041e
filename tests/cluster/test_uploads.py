"""Three nodes that each lead a third of the slots, and have one bucket."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from sprawl._native import slot_of
from tests.cluster.conftest import Nodes, ask, payloads, publish, until
from tests.cluster.test_two_nodes import ctl
from tests.faults.bucket import rows_of, settings_of
from tests.faults.node import NodeProcess

NAMES = ("a", "b", "c")
# One for each node.
TOPICS = {slot_of(f"t{number}", 0) % len(NAMES): f"t{number}" for number in range(20)}.values()


def cloud_of(node: NodeProcess) -> Any:
    return ask(node, "/v1/tiers")["tiers"][-1]


def publish_and_move(home: NodeProcess, payload: str) -> None:
    for topic in TOPICS:
        key = {"Idempotency-Key": payload}
        until(lambda: publish(home, topic, payload, headers=key).is_success)  # noqa: B023 # it has run before the next
    body = {"topic": topic, "tier": "cloud"}
    until(lambda: httpx.post(f"{home.url}/store/tiers", json=body, timeout=60).is_success)


@pytest.mark.needs("duckdb")
@pytest.mark.timeout(300)
def test_each_leader_uploads_and_one_without_its_store_is_drained(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects, empty = tmp_path / "objects", tmp_path / "empty"
    objects.mkdir()
    empty.mkdir()
    made: list[NodeProcess] = []
    for name in NAMES:
        (tmp_path / f"{name}.share").symlink_to(objects)
        made.append(nodes.make(name, *made[:1], **settings_of(tmp_path / f"{name}.share")))
        made[-1].program = "spread"
        made[-1].start()
    home, _, last = made
    until(lambda: len(ask(home, "/v1/slots")["slots"]) == 4_096)
    publish_and_move(home, "first")
    until(lambda: cloud_of(home)["segments"] >= len(NAMES))
    assert all(cloud_of(node)["uploaded_bytes"] > 0 for node in made)

    # As a share that is not mounted any more.
    (tmp_path / "c.share").unlink()
    (tmp_path / "c.share").symlink_to(empty)
    publish_and_move(home, "second")
    until(lambda: "since node c cannot move the slots that it leads" in home.log.read_text())
    assert cloud_of(last)["state"] == "degraded"
    assert cloud_of(home)["waiting_windows"] > 0
    assert ctl(home, "cluster", "drain", "c").returncode == 0
    until(lambda: cloud_of(home)["waiting_windows"] == 0)
    assert [payloads(home, topic) for topic in TOPICS] == [["first", "second"]] * len(NAMES)
    nodes.close()
    assert rows_of(objects, "select count(*) from messages") == [(2 * len(NAMES),)]
    assert not list(empty.iterdir())
