"""Scripted runs in which one node loses its disk or has a wrong clock."""

import shutil
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

import httpx

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.calls import ask, payloads, publish
from tests.support.polling import until

_SEEDS: Final = "SPRAWL_CLUSTER_SEEDS"
_TOPICS: Final = [f"jobs{number}" for number in range(12)]


def _supervise(node: SimulatedNode, seconds: float) -> list[str]:
    """Restart a node after each exit while publishing to it. Return the acknowledged payloads."""
    acknowledged, end_s = [], time.monotonic() + seconds
    while time.monotonic() < end_s:
        if not node.is_running():
            node.spawn()
        with suppress(httpx.TransportError):
            if publish(node, "orders", payload := str(time.monotonic_ns())).is_success:
                acknowledged.append(payload)
        time.sleep(0.01)
    return acknowledged


def wiped_first_node(nodes: SimulatedNodes, _: Path) -> None:
    """A node without seeds acknowledges nothing from the loss of its disk until it has rejoined."""
    deployment = Deployment(nodes, 3, None, 0)
    first, second, _third = deployment.nodes
    deployment.call("POST", "/v1/topics/orders/messages", content="before")
    # A generated id is lost with the disk.
    for outage_s, node_id in (0, "n0"), (20, "new"), (1, "new"), (3, "n0"):
        deployment.stop(first, is_graceful=False)
        shutil.rmtree(first.directory)
        first.settings["SPRAWL_NODE_ID"] = node_id
        time.sleep(outage_s)
        assert _supervise(first, 1.5) == []
    assert "sprawlctl cluster remove n0" in first.log.read_text()

    # It remembers its cluster, even if that is unreachable or no longer expects it.
    deployment.call("POST", "/v1/cluster/members/n0:remove")
    deployment.isolate(first)
    assert _supervise(first, 1.5) == []
    first.kill()
    first.settings[_SEEDS] = f"localhost:{first.bind_port}"
    assert _supervise(first, 10) == []
    deployment.heal()
    until(first.is_ready)
    acknowledged = _supervise(first, 0.2)
    assert acknowledged
    assert payloads(second, "orders") == ["before", *acknowledged]
    assert not (first.directory / "expected").exists()


def wiped_sole_seed(nodes: SimulatedNodes, _: Path) -> None:
    """With ``-bootstrapExpect=0``, a sole seed waits for its cluster however long that is away."""
    deployment = Deployment(nodes, 3, None, 0)
    first = deployment.nodes[0]
    deployment.call("POST", "/v1/topics/orders/messages", content="before")
    deployment.stop(first, is_graceful=False)
    shutil.rmtree(first.directory)
    deployment.call("POST", "/v1/cluster/members/n0:remove")
    deployment.isolate(first)
    first.settings.update({_SEEDS: f"localhost:{first.bind_port}", "SPRAWL_BOOTSTRAP_EXPECT": "0"})
    assert _supervise(first, 20) == []
    deployment.heal()
    until(first.is_ready)
    assert payloads(first, "orders") == ["before"]


def markers_of_earlier_releases(nodes: SimulatedNodes, _: Path) -> None:
    """A node that had found its cluster under 0.5.0 does not serve alone after an upgrade."""
    deployment = Deployment(nodes, 3, None, 0)
    first, second, _third = deployment.nodes
    deployment.stop(first, is_graceful=False)
    shutil.rmtree(first.directory)
    first.settings["SPRAWL_NODE_ID"] = "new"
    deployment.isolate(first)
    assert _supervise(first, 3)
    first.kill()
    (raft := first.directory / "raft").mkdir(exist_ok=True)
    (raft / "alone").touch()

    (raft / "caller").write_text(f"127.0.0.1:{second.bind_port}")
    first.settings[_SEEDS] = f"localhost:{first.bind_port}"
    assert _supervise(first, 10) == []
    first.kill()

    (first.directory / "expected").unlink()
    (raft / "missed").touch()
    del first.settings[_SEEDS]
    deployment.heal()
    time.sleep(10)
    assert _supervise(first, 3) == []
    assert "expects node n0 here" in first.log.read_text()


def unsafe_seeds_are_logged(nodes: SimulatedNodes, _: Path) -> None:
    """A member warns if it would bootstrap a second cluster after losing its disk."""
    deployment = Deployment(nodes, 3, None, 0)
    first, *others = deployment.nodes
    assert first.log.read_text().count("This node has no seeds") == 1
    first.settings[_SEEDS] = f"127.0.0.1:{first.bind_port}"
    for expected_count, warnings_count in ("0", 0), ("1", 1):
        deployment.stop(first, is_graceful=True)
        first.settings["SPRAWL_BOOTSTRAP_EXPECT"] = expected_count
        deployment.start_stopped()
        deployment.wait_until_settled()
        assert first.log.read_text().count("is its own only seed") == warnings_count
    assert not any("second cluster" in node.log.read_text() for node in others)


def _publish_jobs(deployment: Deployment) -> None:
    """Publish to slots of every leader, whose timestamps then reach all replicas."""
    for topic in _TOPICS:
        deployment.call("POST", f"/v1/topics/{topic}/messages", content="job")


def _cluster_with_jobs(nodes: SimulatedNodes) -> Deployment:
    deployment = Deployment(nodes, 3, None, 0)
    for topic in _TOPICS:
        deployment.call("PUT", f"/v1/topics/{topic}", {"partitions": 1, "ttl_s": 200})
    _publish_jobs(deployment)
    return deployment


def _check_jobs(deployment: Deployment, count: int) -> None:
    """Publish once more, and check that node time is right and that ``count`` rounds are left."""
    _publish_jobs(deployment)
    time.sleep(8)
    for node in deployment.nodes:
        node_time = datetime.fromisoformat(ask(node, "/v1/node")["clock"]["node_time"])
        assert abs(node_time.timestamp() - time.time()) < 0.5, (node.name, node_time)
    assert {len(payloads(deployment.nodes[0], topic)) for topic in _TOPICS} == {count}


def wrong_clock_at_a_restart(nodes: SimulatedNodes, _: Path) -> None:
    """No TTL ends early or late after a node restarts, or joins, with a wrong clock."""
    deployment = _cluster_with_jobs(nodes)
    wrong = deployment.nodes[1]
    for count, offset_s in enumerate((240, -240, 86_400), start=2):
        deployment.stop(wrong, is_graceful=offset_s > 0)
        wrong.set_clock_offset(offset_s)
        deployment.start_stopped()
        _check_jobs(deployment, count)
    assert "the system clock is 240 s ahead of the cluster's time" in wrong.log.read_text()
    wrong.set_clock_offset(0)
    added = deployment.add_node()
    added.set_clock_offset(240)
    deployment.wait_until_settled()
    _check_jobs(deployment, 5)


def wrong_clock_at_a_full_restart(nodes: SimulatedNodes, _: Path) -> None:
    """The node with the fast clock starts first, and forms a quorum with only one other."""
    deployment = _cluster_with_jobs(nodes)
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
    time.sleep(20)
    deployment.nodes[0].set_clock_offset(240)
    for node in deployment.nodes:
        node.spawn()
        time.sleep(6)
    deployment.stopped.clear()
    deployment.wait_until_settled()
    _check_jobs(deployment, 2)


def wrong_clock_while_running(nodes: SimulatedNodes, _: Path) -> None:
    """Steps of one clock move nothing, also on a node that started without a plausible clock."""
    deployment = _cluster_with_jobs(nodes)
    wrong = deployment.nodes[2]
    deployment.stop(wrong, is_graceful=True)
    wrong.set_clock_offset(-86_400)
    deployment.start_stopped()
    for count, offset_s in enumerate((240, 30 * 86_400, -240, 3_600), start=2):
        wrong.set_clock_offset(offset_s)
        time.sleep(8)
        _check_jobs(deployment, count)


MEMBERSHIP_SCENARIOS: Final = (
    *(wiped_first_node, wiped_sole_seed, markers_of_earlier_releases, unsafe_seeds_are_logged),
    *(wrong_clock_at_a_restart, wrong_clock_at_a_full_restart, wrong_clock_while_running),
)
