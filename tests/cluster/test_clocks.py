"""A three-node cluster in which one node's clock is wrong."""

from datetime import UTC, datetime, timedelta

import httpx
import pytest

from tests.support.api.calls import ask, publish, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


def replicas(node: NodeProcess) -> set[int]:
    return {len(slot["replicas"]) for slot in ask(node, "/v1/slots")["slots"]}


def leaders(node: NodeProcess) -> set[str | None]:
    return {slot["leader"] for slot in ask(node, "/v1/slots")["slots"]}


def is_ahead(node: NodeProcess) -> bool:
    """Return True if node time follows the skewed clock."""
    node_time = datetime.fromisoformat(ask(node, "/v1/node")["clock"]["node_time"])
    return node_time - datetime.now(UTC) > timedelta(hours=23)


@pytest.mark.long
@pytest.mark.single_leader
def test_a_leader_with_its_clock_a_day_ahead_causes_no_deletions(nodes: Nodes) -> None:
    first = nodes.start("one")
    store(first, "other", "before")
    all_nodes = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in all_nodes))
    retention = {"retention": {"age_s": 43_200}}
    assert httpx.put(f"{first.url}/v1/topics/kept", json=retention, timeout=60).is_success
    store(first, "kept", "here")
    (leader,) = leaders(first)
    wrong = next(node for node in all_nodes if node.name != leader)
    assert wrong.stop() == 0
    wrong.program = "ahead-without-step-down"
    wrong.start()
    until(lambda: replicas(wrong) == {3})
    # The leader stops last and transfers leadership to the remaining node.
    others = sorted((n for n in all_nodes if n is not wrong), key=lambda node: node.name == leader)
    for node in others:
        assert node.stop() == 0
    for node in others:
        node.start("/health")
    until(lambda: leaders(wrong) == {wrong.name})
    # A 503 is expected while the other nodes restart, so retry.
    until(lambda: publish(wrong, "other", "from tomorrow").status_code == 201)
    for node in all_nodes:
        until(lambda node=node: is_ahead(node))
        assert httpx.post(f"{node.url}/store/compact", timeout=60).is_success
        page = ask(node, "/v1/topics/kept/messages?from=earliest&read=follower")
        assert [message["payload"] for message in page["messages"]] == ["here"], node.name


@pytest.mark.long
@pytest.mark.single_leader
def test_a_node_with_clock_skew_steps_down(nodes: Nodes) -> None:
    first = nodes.start("one")
    all_nodes = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in all_nodes))
    (name,) = leaders(first)
    wrong = next(node for node in all_nodes if node.name == name)
    others = [node for node in all_nodes if node is not wrong]
    # It becomes leader again when it restarts alone.
    for node in (*others, wrong):
        assert node.stop() == 0
    wrong.program = "ahead"
    wrong.start("/health")
    for node in others:
        node.start("/health")
    until(lambda: leaders(others[0]).isdisjoint({wrong.name, None}))
    store(wrong, "t", "today")
