"""Forced removal after several nodes are permanently lost, with and without a Raft majority."""

import shutil

import httpx
import pytest

from sprawl._native import slot_of
from tests.cluster.lost_nodes import force, lose, until_replicated
from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long

TOPICS = [f"t{at}" for at in range(60)]


def remove(node, name, query=""):
    url = f"{node.url}/v1/cluster/members/{name}:remove{query}"
    return retry_unavailable(lambda: httpx.post(url, timeout=60))


def fill(cluster):
    """Publish to every topic, and wait until all replicas have the messages."""
    for topic in TOPICS:
        store(cluster[0], topic, "before")
    rows = slot_rows(cluster[0])

    def is_stored(node):
        count = sum(node.name in rows[slot_of(topic, 0)]["replicas"] for topic in TOPICS)
        return sum(tier["messages"] for tier in ask(node, "/v1/tiers")["tiers"]) >= count

    until(lambda: all(map(is_stored, cluster)))
    return {topic: set(rows[slot_of(topic, 0)]["replicas"]) for topic in TOPICS}


def check_topics(survivors, emptied=()):
    for topic in TOPICS:
        store(survivors[0], topic, "after")
    expected = [["after"] if topic in emptied else ["before", "after"] for topic in TOPICS]
    for node in survivors:
        assert [payloads(node, topic) for topic in TOPICS] == expected


def test_the_last_replica_is_elected_after_two_of_five_nodes_are_lost(nodes):
    cluster = start_sharded(nodes, 5)
    until_all_vote(cluster)
    replicas = fill(cluster)
    lost, survivors = cluster[:2], cluster[2:]
    lose(lost, survivors[0])
    assert remove(survivors[0], "n0").status_code == 200
    rejected = remove(survivors[0], "n1").json()
    assert rejected["code"] == "last_replica"
    assert "remove it by force; then " in rejected["detail"]

    result = force(survivors[0], "n1")
    assert result["status"] == "removed"
    assert "slots continue from a surviving replica" in result["detail"]
    assert result["affected_topics"]
    assert all(replicas[topic] >= {"n0", "n1"} for topic in result["affected_topics"])
    until_replicated(survivors)
    check_topics(survivors)


def test_one_of_three_nodes_continues_and_the_removed_majority_stops(nodes):
    survivor, *lost = cluster = start_sharded(nodes, 3)
    until_all_vote(cluster)
    fill(cluster)
    lose(lost, survivor)
    assert "remove each of them by force" in remove(survivor, "n1").json()["detail"]

    pending = force(survivor, "n1")
    assert (pending["status"], "n2 cannot be reached" in pending["detail"]) == ("pending", True)
    assert len(ask(survivor, "/v1/cluster")["members"]) == 3
    result = force(survivor, "n2")
    assert result["detail"].startswith("4096 slots continue from a surviving replica")
    assert result["affected_topics_count"] == len(TOPICS)
    assert force(survivor, "n1")["status"] == "removed"
    until_replicated([survivor])

    survivor.kill()
    survivor.start()
    for node in lost:
        node.spawn()
    for node in lost:
        assert node.wait(60) == 1
        assert "this node was removed from its cluster" in node.log.read_text()
        shutil.rmtree(node.directory)
    for node in lost:
        node.spawn()
    until_settled(cluster)
    check_topics(cluster)


def test_slots_without_a_survivor_restart_empty_and_keep_their_metadata(nodes):
    cluster = start_sharded(nodes, 5)
    until_all_vote(cluster)
    replicas = fill(cluster)
    for topic in TOPICS:
        url = f"{cluster[0].url}/v1/subscriptions/{topic}"
        body = {"topics": [topic]}
        assert retry_unavailable(lambda: httpx.put(url, json=body, timeout=60)).is_success  # noqa: B023
    lost, survivors = cluster[:3], cluster[3:]
    emptied = [topic for topic in TOPICS if replicas[topic] == {"n0", "n1", "n2"}]
    assert emptied
    topic_ids = [ask(survivors[0], f"/v1/topics/{topic}")["topic_id"] for topic in TOPICS]
    cursors = [
        ask(node, f"/v1/topics/{emptied[0]}/messages?from=earliest")["cursor"] for node in survivors
    ]
    lose(lost, survivors[0])

    *pending, result = [force(survivors[0], node.name) for node in lost]
    assert [one["status"] for one in pending] == ["pending"] * 2
    assert "slots have no surviving replica" in result["detail"]
    assert set(emptied) <= set(result["affected_topics"])
    until_replicated(survivors)
    for node, cursor in zip(survivors, cursors, strict=True):
        url = f"{node.url}/v1/topics/{emptied[0]}/messages?from=cursor:{cursor}"
        response = retry_unavailable(lambda url=url: httpx.get(url, timeout=60))
        assert (response.status_code, response.json()["code"]) == (410, "cursor_diverged")

    # With three nodes, the new one learns the metadata only from the slots' logs.
    survivors.append(nodes.make("n5", survivors[0]))
    survivors[-1].spawn()
    until_settled(survivors)
    assert [ask(survivors[-1], f"/v1/topics/{topic}")["topic_id"] for topic in TOPICS] == topic_ids
    for topic in TOPICS:
        assert ask(survivors[-1], f"/v1/subscriptions/{topic}")["name"] == topic
    check_topics(survivors, emptied)
