"""A node of three whose clock is wrong."""

from datetime import UTC, datetime, timedelta

import httpx
import pytest

from tests.cluster.conftest import Nodes, ask, publish, until
from tests.faults.node import NodeProcess


def replicas(node: NodeProcess) -> set[int]:
    return {len(slot["replicas"]) for slot in ask(node, "/v1/slots")["slots"]}


def leaders(node: NodeProcess) -> set[str | None]:
    return {slot["leader"] for slot in ask(node, "/v1/slots")["slots"]}


def is_ahead(node: NodeProcess) -> bool:
    """Whether node time is that of the node whose clock is wrong."""
    node_time = datetime.fromisoformat(ask(node, "/v1/node")["clock"]["node_time"])
    return node_time - datetime.now(UTC) > timedelta(hours=23)


@pytest.mark.long
def test_a_leader_whose_clock_is_a_day_ahead_has_nobody_remove_messages(nodes: Nodes) -> None:
    first = nodes.start("one")
    assert publish(first, "other", "before").status_code == 201
    all_nodes = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in all_nodes))
    retention = {"retention": {"age_s": 43_200}}
    assert httpx.put(f"{first.url}/v1/topics/kept", json=retention, timeout=60).is_success
    assert publish(first, "kept", "here").status_code == 201
    (leader,) = leaders(first)
    wrong = next(node for node in all_nodes if node.name != leader)
    assert wrong.stop() == 0
    wrong.program = "ahead and sure"
    wrong.start()
    until(lambda: replicas(wrong) == {3})
    # Who leads stops last, and gives to the one that is there.
    others = sorted((n for n in all_nodes if n is not wrong), key=lambda node: node.name == leader)
    for node in others:
        assert node.stop() == 0
    for node in others:
        node.start("/health")
    until(lambda: leaders(wrong) == {wrong.name})
    # 503 while the others come back is an answer, too: publish again, as clients do.
    until(lambda: publish(wrong, "other", "from tomorrow").status_code == 201)
    for node in all_nodes:
        until(lambda node=node: is_ahead(node))
        assert httpx.post(f"{node.url}/store/compact", timeout=60).is_success
        page = ask(node, "/v1/topics/kept/messages?from=earliest&read=follower")
        assert [message["payload"] for message in page["messages"]] == ["here"], node.name


@pytest.mark.long
def test_who_has_another_time_than_the_others_does_not_lead_for_long(nodes: Nodes) -> None:
    first = nodes.start("one")
    all_nodes = [first, nodes.start("two", first), nodes.start("three", first)]
    until(lambda: all(replicas(node) == {3} for node in all_nodes))
    (name,) = leaders(first)
    wrong = next(node for node in all_nodes if node.name == name)
    others = [node for node in all_nodes if node is not wrong]
    # It leads again when it comes back alone.
    for node in (*others, wrong):
        assert node.stop() == 0
    wrong.program = "ahead"
    wrong.start("/health")
    for node in others:
        node.start("/health")
    until(lambda: leaders(others[0]).isdisjoint({wrong.name, None}))
    assert publish(wrong, "t", "today").status_code == 201
