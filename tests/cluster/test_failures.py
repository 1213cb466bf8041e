"""A node that holds everything, and a door to it: each stops, in order or not, and comes back."""

import shutil
import signal
from typing import Any

import httpx
import pytest

from tests.cluster.conftest import DOOR, Nodes, ask, payloads, publish, until, until_all_vote
from tests.cluster.test_replicas import replicas
from tests.faults.node import NodeProcess


def pair(nodes: Nodes) -> tuple[NodeProcess, NodeProcess]:
    """The first holds everything, the second is a door to it."""
    first = nodes.start("one")
    return first, nodes.start("two", first, **DOOR)


def takes(node: NodeProcess, payload: str) -> bool:
    """Whether a publish is acknowledged; else it was certainly not stored."""
    answer = publish(node, "t", payload)
    assert answer.status_code == 201 or answer.json()["outcome"] == "none", answer.text
    return answer.status_code == 201


def liveness(node: NodeProcess) -> dict[str, str]:
    """What the node believes of each member."""
    return {m["node_id"]: m["liveness"] for m in ask(node, "/v1/cluster")["members"]}


def publish_until_noticed(first: NodeProcess, *lost: str) -> list[str]:
    """Publishes, none of which may be refused, until the first knows that the others are gone."""
    sent: list[str] = []

    def is_noticed() -> bool:
        for _ in range(20):
            sent.append(str(len(sent)))
            assert takes(first, sent[-1])
        heard = liveness(first)
        return all(heard[name] == "dead" for name in lost)

    until(is_noticed)
    return sent


def test_a_second_node_that_is_killed_is_not_missed(nodes: Nodes) -> None:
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
def test_a_second_node_comes_back_without_its_directory(nodes: Nodes, name: str) -> None:
    first = nodes.start("one")
    second = nodes.make("two", first, SPRAWL_NODE_ID=name, **DOOR)
    # It is known by a later start than that with which it comes back.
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


def test_whoever_holds_the_messages_is_killed_and_nothing_is_lost(nodes: Nodes) -> None:
    first, second = pair(nodes)
    for number in range(20):
        assert takes(second, str(number))
    first.kill()
    refused = publish(second, "t", "x")
    assert (refused.status_code, refused.json()["code"]) == (503, "no_leader")
    first.start()
    until(lambda: takes(second, "20"))
    for node in (first, second):
        assert payloads(node, "t") == [str(number) for number in range(21)]


def test_a_second_node_that_stops_in_order_is_not_missed(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert second.stop() == 0
    for number in range(3):
        assert takes(first, str(number))
    second.start()
    assert payloads(second, "t") == ["0", "1", "2"]


def test_the_first_node_stops_in_order_and_the_others_wait_for_it(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert takes(second, "0")
    assert first.stop() == 0
    refused = publish(second, "t", "x")
    assert (refused.status_code, refused.json()["outcome"]) == (503, "none")
    assert "retry-after" in refused.headers
    first.start()
    until(lambda: takes(second, "1"))
    assert payloads(second, "t") == ["0", "1"]


def test_all_stop_in_order_and_the_first_goes_on_alone(nodes: Nodes) -> None:
    first, second = pair(nodes)
    assert takes(second, "0")
    assert first.stop() == 0
    assert second.stop() == 0
    first.start()
    assert takes(first, "1")
    second.start()
    assert payloads(second, "t") == ["0", "1"]


def test_a_node_that_stood_still_goes_on(nodes: Nodes) -> None:
    first, second = pair(nodes)
    second.signal(signal.SIGSTOP)
    sent = publish_until_noticed(first, "two")
    second.signal(signal.SIGCONT)
    until(lambda: takes(second, "last"))
    assert payloads(first, "t") == payloads(second, "t") == [*sent, "last"]


def test_a_member_is_removed_for_good(nodes: Nodes) -> None:
    first, second = pair(nodes)
    removed = httpx.post(f"{first.url}/v1/cluster/members/two:remove", timeout=60)
    assert removed.json() == {"node_id": "two", "status": "removed"}
    assert ask(first, "/status")["cluster_members"] == ["one"]
    assert takes(first, "0")
    assert second.wait(60) == 1
    assert "this node was removed from its cluster" in second.log.read_text()
    again = httpx.post(f"{first.url}/v1/cluster/members/two:remove", timeout=60)
    assert (again.status_code, again.json()["code"]) == (404, "member_not_found")
    last = httpx.post(f"{first.url}/v1/cluster/members/one:remove", timeout=60)
    assert (last.status_code, last.json()["code"]) == (409, "last_replica")


def test_who_is_left_of_three_and_leads_nothing_says_what_it_can(nodes: Nodes) -> None:
    first = nodes.start("one")
    others = [nodes.start(name, first) for name in ("two", "three")]
    until(lambda: all(replicas(node) == {3} for node in (first, *others)))
    until_all_vote((first, *others))
    home = ask(first, "/v1/slots")["slots"][0]["leader"]
    left, *lost = sorted(
        (first, *others), key=lambda node: ask(node, "/v1/node")["node_id"] == home
    )
    assert publish(left, "t", "x").status_code == 201
    for node in lost:
        node.kill()
    refused = until(lambda: _without_quorum(publish(left, "t", "y")))
    assert "missing: node " in refused and "reads are still served" not in refused
    assert _without_quorum(httpx.get(f"{left.url}/v1/topics/t/messages", timeout=60)) == refused
    assert list(ask(left, "/dht")["topics"]) == ["t"]


def _without_quorum(answer: httpx.Response) -> str | None:
    problem = answer.json()
    return str(problem["detail"]) if problem.get("code") == "no_quorum" else None


def slots(node: NodeProcess) -> list[dict[str, Any]]:
    """Who leads and holds what."""
    found: list[dict[str, Any]] = ask(node, "/v1/slots")["slots"]
    return found


@pytest.mark.timeout(300)
@pytest.mark.long
def test_when_two_of_five_die_at_once_all_topics_go_on_with_the_leader_that_is_left(
    nodes: Nodes,
) -> None:
    first = nodes.start("a")
    others = [nodes.start(name, first) for name in ("b", "c", "d", "e")]

    def is_spread() -> bool:
        table = slots(first)
        is_whole = all(len(row["isr"]) == len(row["replicas"]) == 3 for row in table)
        return is_whole and len({name for row in table for name in row["replicas"]}) == 5

    until(is_spread, 120)
    topics = [f"t{number}" for number in range(60)]
    for topic in topics:
        assert publish(first, topic, "before").is_success
    assert {row["leader"] for row in slots(first)} == {"a"}, "without load one node leads all"
    for node in others[:2]:
        node.signal(signal.SIGKILL)

    def takes_all() -> bool:
        return all(publish(first, topic, "after").is_success for topic in topics)

    until(takes_all, 120)


@pytest.mark.long
def test_who_was_away_when_a_member_came_does_not_call_it_removed(nodes: Nodes) -> None:
    first = nodes.start("one")
    second, third = nodes.start("two", first), nodes.start("three", first)
    assert third.stop() == 0
    fourth = nodes.start("four", first)
    assert len(ask(first, "/v1/cluster")["members"]) == 4
    for node in (first, second, fourth):
        node.kill()
    for node in (third, fourth):
        node.start("/health")
    # It says so when nobody has taken it in again, and nobody has said that it is none.
    until(lambda: "The cluster has no leader: waiting for" in fourth.log.read_text())
    first.start("/health")
    second.start()
    until(fourth.is_ready)
