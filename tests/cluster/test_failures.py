"""Graceful shutdown, crash and restart of storage nodes and proxy nodes."""

import shutil
import signal
from typing import Any
from unittest.mock import ANY

import httpx
import pytest

from sprawl._native import slot_of
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.api.cluster_status import replicas
from tests.support.nodes.cluster import DISKLESS, Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import leader_first, slot_rows, start_sharded
from tests.support.polling import until


def pair(nodes: Nodes) -> tuple[NodeProcess, NodeProcess]:
    """Start a storage node and a proxy node."""
    first = nodes.start("one")
    return first, nodes.start("two", first, **DISKLESS)


def takes(node: NodeProcess, payload: str) -> bool:
    """Return True if a publish is acknowledged, False if it was definitely not stored."""
    answer = publish(node, "t", payload)
    assert answer.status_code == 201 or answer.json()["outcome"] == "none", answer.text
    return answer.status_code == 201


def liveness(node: NodeProcess) -> dict[str, str]:
    """Return each member's liveness as this node sees it."""
    return {m["node_id"]: m["liveness"] for m in ask(node, "/v1/cluster")["members"]}


def publish_until_noticed(first: NodeProcess, *lost: str) -> list[str]:
    """Publish until the first node detects that the others are down. No publish may fail."""
    sent: list[str] = []

    def is_noticed() -> bool:
        for _ in range(20):
            sent.append(str(len(sent)))
            assert takes(first, sent[-1])
        heard = liveness(first)
        return all(heard[name] == "dead" for name in lost)

    until(is_noticed)
    return sent


@pytest.mark.long
def test_killing_the_proxy_does_not_affect_availability(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert [m["voter"] for m in ask(first, "/v1/cluster")["members"]] == [True, False]
    second.kill()
    sent = publish_until_noticed(first, "two")
    assert ask(first, "/ready")["status"] == "ready"
    second.start()
    assert takes(second, "last")
    for node in (first, second):
        assert payloads(node, "t") == [*sent, "last"]


@pytest.mark.parametrize("name", ["two", ""])
@pytest.mark.long
def test_the_proxy_rejoins_without_its_directory(nodes: Nodes, name: str) -> None:
    first = nodes.start("one")
    second = nodes.make("two", first, SPRAWL_NODE_ID=name, **DISKLESS)
    # The cluster now remembers a higher start count than the node will return with.
    for payload in ("0", "1"):
        second.start()
        assert takes(second, payload)
        second.kill()
    shutil.rmtree(second.directory)
    second.start()
    assert takes(second, "2")
    for node in (first, second):
        assert payloads(node, "t") == ["0", "1", "2"]
    second.kill()
    second.start()
    assert takes(second, "3")
    node_id = ask(second, "/status")["node_id"]
    until(lambda: liveness(first)[node_id] == "alive")


@pytest.mark.long
def test_killing_the_storage_node_loses_nothing(nodes: Nodes) -> None:
    first, second = pair(nodes)
    for number in range(20):
        assert takes(second, str(number))
    first.kill()
    rejected = publish(second, "t", "x")
    assert (rejected.status_code, rejected.json()["code"]) == (503, "no_leader")
    first.start()
    until(lambda: takes(second, "20"))
    for node in (first, second):
        assert payloads(node, "t") == [str(number) for number in range(21)]


def test_stopping_the_proxy_does_not_affect_availability(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert second.stop() == 0
    for number in range(3):
        assert takes(first, str(number))
    second.start()
    assert payloads(second, "t") == ["0", "1", "2"]


@pytest.mark.long
def test_proxies_wait_for_a_stopped_storage_node(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert takes(second, "0")
    assert first.stop() == 0
    rejected = publish(second, "t", "x")
    assert (rejected.status_code, rejected.json()["outcome"]) == (503, "none")
    assert "retry-after" in rejected.headers
    first.start()
    until(lambda: takes(second, "1"))
    assert payloads(second, "t") == ["0", "1"]


@pytest.mark.long
def test_the_storage_node_restarts_alone_after_a_full_shutdown(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert takes(second, "0")
    assert first.stop() == 0
    assert second.stop() == 0
    first.start()
    assert takes(first, "1")
    second.start()
    assert payloads(second, "t") == ["0", "1"]


@pytest.mark.long
def test_a_paused_node_resumes(nodes: Nodes) -> None:
    first, second = pair(nodes)
    second.signal(signal.SIGSTOP)
    sent = publish_until_noticed(first, "two")
    second.signal(signal.SIGCONT)
    until(lambda: takes(second, "last"))
    assert payloads(first, "t") == payloads(second, "t") == [*sent, "last"]


def test_a_member_is_removed_permanently(nodes: Nodes) -> None:
    first, second = pair(nodes)
    removed = httpx.post(f"{first.url}/v1/cluster/members/two:remove", timeout=60)
    assert removed.json() == {
        "node_id": "two",
        "status": "removed",
        "dry_run": False,
        "effects": ANY,
    }
    assert ask(first, "/status")["cluster_members"] == ["one"]
    assert takes(first, "0")
    assert second.wait(60) == 1
    assert "this node was removed from its cluster" in second.log.read_text()
    again = httpx.post(f"{first.url}/v1/cluster/members/two:remove", timeout=60)
    assert (again.status_code, again.json()["code"]) == (404, "member_not_found")
    last = httpx.post(f"{first.url}/v1/cluster/members/one:remove", timeout=60)
    assert (last.status_code, last.json()["code"]) == (409, "last_replica")


@pytest.mark.long
def test_a_follower_without_quorum_still_reports_status(nodes: Nodes) -> None:
    first = nodes.start("one")
    others = [nodes.start(name, first) for name in ("two", "three")]
    until(lambda: all(replicas(node) == {3} for node in (first, *others)))
    until_all_vote((first, *others))
    coordinator = ask(first, "/v1/slots")["slots"][0]["leader"]
    _, *followers = cluster = leader_first([first, *others], "t")
    left = next(node for node in followers if node.name != coordinator)
    lost = [node for node in cluster if node is not left]
    store(left, "t", "x")
    for node in lost:
        node.kill()
    rejected = until(lambda: _without_quorum(publish(left, "t", "y")))
    assert "missing: node " in rejected and "reads are still served" not in rejected
    assert _without_quorum(httpx.get(f"{left.url}/v1/topics/t/messages", timeout=60)) == rejected
    assert list(ask(left, "/dht")["topics"]) == ["t"]


def _without_quorum(answer: httpx.Response) -> str | None:
    problem = answer.json()
    return str(problem["detail"]) if problem.get("code") == "no_quorum" else None


def slots(node: NodeProcess) -> list[dict[str, Any]]:
    """Return the leaders and replicas of the slots."""
    found: list[dict[str, Any]] = ask(node, "/v1/slots")["slots"]
    return found


@pytest.mark.timeout(300)
@pytest.mark.long
def test_topics_with_a_live_leader_or_majority_stay_available_when_two_of_five_nodes_die(
    nodes: Nodes,
) -> None:
    first, *others = start_sharded(nodes, 5)
    topics = [f"t{number}" for number in range(60)]
    for topic in topics:
        store(first, topic, "before")
    table, dead = slot_rows(first), {node.name for node in others[:2]}
    rows = {topic: table[slot_of(topic, 0)] for topic in topics}
    hit = {topic for topic, row in rows.items() if dead < {*row["replicas"]}}
    topics = [topic for topic in topics if topic not in hit or rows[topic]["leader"] not in dead]
    assert hit.intersection(topics), "some leader must lose both followers"
    for node in others[:2]:
        node.signal(signal.SIGKILL)

    def takes_all() -> bool:
        return all(publish(first, topic, "after").is_success for topic in topics)

    until(takes_all, timeout_s=120)


@pytest.mark.long
def test_a_node_that_missed_a_join_does_not_report_the_member_as_removed(nodes: Nodes) -> None:
    first = nodes.start("one")
    second, third = nodes.start("two", first), nodes.start("three", first)
    assert third.stop() == 0
    fourth = nodes.start("four", first)
    assert len(ask(first, "/v1/cluster")["members"]) == 4
    for node in (first, second, fourth):
        node.kill()
    for node in (third, fourth):
        node.start("/health")
    # This is logged when no peer has either readmitted or rejected the node.
    until(lambda: "The cluster has no leader: waiting for" in fourth.log.read_text())
    first.start("/health")
    second.start()
    until(fourth.is_ready)
