"""Subscription delivery with several slot leaders and across coordinator failover."""

import time
from functools import partial
from typing import Any

import httpx
import pytest

from sprawl.delivery.groups.names import slot_of_group
from tests.support.api.calls import ask, payloads, publish, retry_unavailable, store
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import until_settled
from tests.support.nodes.three_nodes import (
    NAMES,
    start_spread,
    start_three,
    topic_of,
)
from tests.support.polling import until


def commit_and_seek(node: NodeProcess, topic: str, job: str) -> None:
    """Check that commits and seeks reach the end of a remotely led log, but not beyond it."""
    group = {"group_id": "readers", "topic": topic, "members": ["one"]}
    assert httpx.post(f"{node.url}/consumer-groups", json=group, timeout=60).status_code == 201
    end = retry_unavailable(lambda: publish(node, topic, "last")).json()["offset"] + 1
    place = {"group_id": "readers", "topic": topic, "generation": 1}
    for offset, status in ((end, 200), (end + 1, 400)):
        until(partial(_is_answered, node, "/offsets", place | {"offset": offset}, status))
    ahead = {"offsets": [{"topic": job, "offset": 100}]}
    until(partial(_is_answered, node, "/v1/subscriptions/work:seek", ahead, 416))


def _is_answered(node: NodeProcess, path: str, body: dict[str, Any], status: int) -> bool:
    """The coordinator can lag by seconds on a busy machine, so this may need retries."""
    return httpx.post(f"{node.url}{path}", json=body, timeout=60).status_code == status


@pytest.mark.long
def test_a_pattern_spans_three_leaders_and_survives_coordinator_loss(nodes: Nodes) -> None:
    made = start_three(nodes, "spread")
    coordinator, other = made["one"], made["two"]
    topics = [topic_of(name, "jobs.") for name in NAMES]
    letters = topic_of("three", "letters")
    subscribe(other, "jobs.*", dead_letter=letters, lease_s=5)
    until(lambda: {row["leader"] for row in ask(coordinator, "/v1/slots")["slots"]} == set(NAMES))
    for number, topic in enumerate(topics * 2):
        store(other, topic, str(number))
    given = pull(other, 6)
    assert texts(given) == list("012345")
    respond(other, "ack", *given[:3])
    respond(other, "term", given[3])
    until(lambda: letters in {topic["name"] for topic in ask(other, "/v1/topics")["topics"]})
    until(lambda: payloads(other, letters) == ["3"])
    asked = {"topic": topic_of("two", "made.by.asking")}
    assert httpx.post(f"{other.url}/subscribe", json=asked, timeout=60).status_code == 200
    commit_and_seek(other, topic_of("three", "read"), topics[1])
    coordinator.kill()
    for number, topic in enumerate(topics, 6):
        until(lambda: publish(other, topic, str(number)).status_code == 201)  # noqa: B023 # it has run before the next
    assert texts(pull(other, 5)) == list("45678")


@pytest.mark.long
@pytest.mark.single_leader
def test_delivery_state_survives_a_coordinator_crash(nodes: Nodes) -> None:
    """Covers acks, attempts, dead letters and TTLs, all through followers."""
    coordinator, two, three = start_three(nodes).values()
    for payload in ("acked", "again", "dead"):
        store(two, "jobs", payload)
    store(two, "jobs", "short", headers={"Sprawl-TTL": "5"})
    ends_s = time.monotonic() + 5
    subscribe(two, "jobs", dead_letter="jobs.dead")
    acked, again, dead, _ = pull(two, 4)
    respond(three, "ack", acked)
    respond(three, "nack", again)
    respond(three, "term", dead)
    (second,) = pull(two, 1)
    assert (second["payload"], second["attempt"]) == ("again", 2)
    respond(two, "nack", second)
    # The response is sent before the dead letter is stored, which creates the topic.
    until(lambda: httpx.get(f"{three.url}/v1/topics/jobs.dead/messages", timeout=60).is_success)
    until(lambda: payloads(three, "jobs.dead") == ["dead"])
    coordinator.kill()
    until(lambda: time.monotonic() > ends_s)
    (third,) = pull(three, 1)
    assert (third["payload"], third["attempt"]) == ("again", 3)
    respond(three, "ack", third)
    for node in (two, three):
        assert payloads(node, "jobs") == ["acked", "again", "dead"]
        assert payloads(node, "jobs.dead") == ["dead"]
    response = httpx.post(f"{two.url}/v1/subscriptions/work:pull", json={"wait_s": 1}, timeout=60)
    assert response.json()["messages"] == []


@pytest.mark.long
@pytest.mark.single_leader
def test_retention_keeps_unsettled_messages_across_coordinator_failover(nodes: Nodes) -> None:
    made = start_three(nodes)
    coordinator, other = made["one"], made["two"]
    for topic in ("jobs", "free"):
        kept = {"retention": {"count": 2}}
        assert (
            httpx.put(f"{coordinator.url}/v1/topics/{topic}", json=kept, timeout=60).status_code
            == 201
        )
    subscribe(coordinator, "jobs", hold_retention=True)
    for number in range(6):
        for topic in ("jobs", "free"):
            store(coordinator, topic, str(number))
    respond(coordinator, "ack", *pull(coordinator, 6)[:2])
    coordinator.kill()
    until(lambda: payloads(other, "free") == ["4", "5"])
    assert payloads(other, "jobs")[-4:] == list("2345")


@pytest.mark.long
@pytest.mark.no_failover
def test_a_dead_letter_of_any_content_type_reaches_a_remote_topic(
    nodes: Nodes,
) -> None:
    coordinator = start_three(nodes, "spread")["one"]
    until(
        lambda: len({row["leader"] for row in ask(coordinator, "/v1/slots")["slots"]}) == len(NAMES)
    )
    dead = topic_of("three", "dead")
    assert httpx.put(f"{coordinator.url}/v1/topics/{dead}", json={}, timeout=60).status_code == 201
    for kind in ("x", "text/plain"):
        store(coordinator, "jobs", kind, headers={"Content-Type": kind})
    subscribe(coordinator, "jobs", dead_letter=dead)
    respond(coordinator, "term", *pull(coordinator, 2))
    until(lambda: sorted(payloads(coordinator, dead)) == ["text/plain", "x"])


def served_count(node: NodeProcess) -> int:
    """Return the number of subscriptions that the node serves locally."""
    response = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60)
    lines = response.text.splitlines()
    (line,) = (line for line in lines if line.startswith("sprawl_subscriptions "))
    return int(float(line.split()[-1]))


@pytest.mark.long
def test_a_leader_failure_affects_only_its_own_subscriptions(
    nodes: Nodes,
) -> None:
    made = start_spread(nodes)
    coordinator, other = made["one"], made["two"]
    names = {leader: topic_of(leader, "of") for leader in NAMES}
    jobs = topic_of("two", "jobs")
    for name in names.values():
        subscribe(other, jobs, name=name, lease_s=600)
    assert [served_count(node) for node in made.values()] == [1, 1, 1]
    for payload in "12":
        store(coordinator, jobs, payload)
    given = {name: pull(made["three"], 2, name) for name in names.values()}
    for name, (first, _) in given.items():
        respond(coordinator, "ack", first, name=name)
    for node in made.values():
        listed = ask(node, "/v1/subscriptions")["subscriptions"]
        assert [one["name"] for one in listed] == sorted(names.values())
        assert ask(node, f"/topics/{jobs}")["subscriber_count"] == 3
    coordinator.kill()
    until(lambda: httpx.get(f"{other.url}/v1/subscriptions/{names['one']}", timeout=60).is_success)
    for leader in NAMES:
        # The lease is still valid, so the message is not redelivered.
        shown = ask(other, f"/v1/subscriptions/{names[leader]}")
        assert (shown["in_flight"], shown["backlog"]) == (1, 1)
    respond(other, "nack", given[names["one"]][1], name=names["one"])
    assert texts(pull(other, 1, names["one"])) == ["2"]
    listed = ask(other, "/v1/subscriptions")["subscriptions"]
    assert [one["name"] for one in listed] == sorted(names.values())
    assert served_count(other) + served_count(made["three"]) == 3


@pytest.mark.long
def test_consumers_keep_their_leases_during_a_rolling_restart(nodes: Nodes) -> None:
    made = list(start_three(nodes).values())
    subscribe(made[0], "jobs", lease_s=600)
    for payload in "012":
        store(made[0], "jobs", payload)
    given = pull(made[0], 3)
    for node, other, message in zip(made, [*made[1:], made[0]], given, strict=True):
        assert node.stop() == 0
        url = f"{other.url}/v1/subscriptions/work:pull"
        assert (
            retry_unavailable(partial(httpx.post, url, json={}, timeout=60)).json()["messages"]
            == []
        )
        respond(other, "extend", message)
        respond(other, "ack", message)
        node.start()
        until_all_vote(made)
        until_settled(made)
    assert ask(made[0], "/v1/subscriptions/work")["backlog"] == 0


@pytest.mark.long
def test_groups_live_on_their_slot_leaders_and_are_served_by_any_node(nodes: Nodes) -> None:
    made = start_spread(nodes)
    coordinator, other = made["one"], made["two"]
    groups = {NAMES[slot_of_group(f"g:{number}") % 3]: f"g:{number}" for number in range(30)}
    jobs = topic_of("one", "jobs")
    for payload in "012":
        store(coordinator, jobs, payload)
    shared = {}
    for (leader, group), node in zip(
        sorted(groups.items()), (other, coordinator, coordinator), strict=True
    ):
        about = {"group_id": group, "topic": jobs}
        for path, body, status in (
            ("/consumer-groups", about | {"members": ["m"]}, 201),
            ("/offsets", about | {"offset": 2}, 200),
            ("/subscribe", about, 200),
        ):
            response = httpx.post(f"{node.url}{path}", json=body, timeout=60)
            assert response.status_code == status, response.text
        assert response.json()["node_id"] == leader
        shared[leader] = response.json()["id"]
    until(lambda: ask(other, "/consumer-groups")["count"] == 3)
    drawn = httpx.post(f"{other.url}/subscribe", json={"topic": jobs}, timeout=60).json()["id"]
    assert ask(made["three"], f"/v1/subscriptions/{drawn}")["name"] == drawn
    assert httpx.post(f"{other.url}/unsubscribe", json={"id": drawn}, timeout=60).is_success
    made["three"].kill()
    assert texts(pull(other, 1, shared["three"])) == ["2"]
    for group in groups.values():
        assert ask(coordinator, f"/offsets/{jobs}/{group}")["committed_offset"] == 2
        assert ask(other, f"/consumer-groups/{group}")["members"] == ["m"]
    assert ask(other, "/consumer-groups")["count"] == 3
