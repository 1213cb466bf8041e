"""Subscriptions and groups on five nodes, where owners do not store the partitions that they read."""

import json
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.delivery.groups.names import slot_of_group
from tests.support.api.calls import ask, payloads, retry_unavailable, store
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("subscriptions"))
    try:
        yield start_sharded(nodes)
    finally:
        nodes.close()


def call(node, method, path, body=None, status=200):
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, json=body, timeout=60)
    )
    assert response.status_code == status, response.text
    return response.json()


def name_where(node, prefix, is_wanted):
    rows = slot_rows(node)
    names = (f"{prefix}{number}" for number in count())
    return next(name for name in names if is_wanted(rows[slot_of(name, 0)]))


def remote_topic(node, prefix, slot):
    """Name a topic so that its leader and the leader of ``slot`` do not store each other's slot."""
    owner = slot_rows(node)[slot]
    return name_where(
        node,
        prefix,
        lambda row: (
            owner["leader"] not in row["replicas"] and row["leader"] not in owner["replicas"]
        ),
    )


def fill(node, topic, messages, **params):
    for message in messages:
        store(node, topic, message, params=params)


def consume(node, name, expected):
    messages = pull(node, len(expected), name)
    assert texts(messages) == sorted(expected)
    respond(node, "ack", *messages, name=name)


def test_start_positions_seeks_and_statistics(cluster):
    node, path = cluster[1], "/v1/subscriptions/seeker"
    topic = remote_topic(node, "seek", slot_of("seeker", 0))
    fill(node, topic, "abc")
    subscribe(node, topic, name="seeker", **{"from": "latest"})
    fill(node, topic, "d")
    assert [ask(one, path)["backlog"] for one in cluster] == [1] * 5
    consume(node, "seeker", "d")
    page = ask(node, f"/v1/topics/{topic}/messages?from=earliest&limit=2")
    for target, expected in (
        ({"from": f"cursor:{page['cursor']}"}, "cd"),
        ({"from": "time:2020-01-01T00:00:00Z"}, "abcd"),
        ({"offsets": [{"topic": topic, "offset": 1}]}, "bcd"),
    ):
        call(node, "POST", f"{path}:seek", target)
        consume(node, "seeker", expected)
    call(node, "POST", f"{path}:seek", {"from": "offset:5"}, 416)

    def listed():
        return [
            len(ask(one, "/v1/subscriptions?prefix=seeker")["subscriptions"]) for one in cluster
        ]

    until(lambda: listed() == [1] * 5)
    assert httpx.delete(node.url + path, timeout=60).is_success
    until(lambda: listed() == [0] * 5)


def test_stream_is_woken_by_new_topics_messages_and_delays(cluster):
    node = cluster[2]
    topic = remote_topic(node, "wake.", slot_of("waker", 0))
    subscribe(node, "wake.*", name="waker", ack="auto")
    url, accept = f"{node.url}/v1/subscriptions/waker:pull", {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", url, headers=accept, timeout=60) as stream:
        lines = map(json.loads, stream.iter_lines())
        received = (line["payload"] for line in lines if "payload" in line)
        for text in "abc":
            store(node, topic, text)
            assert next(received) == text
        store(node, topic, "later", headers={"Sprawl-Delay": "1"})
        assert next(received) == "later"


def test_long_poll_is_woken_by_a_remote_partition(cluster):
    node, path = cluster[0], "/v1/subscriptions/poller"
    topic = remote_topic(node, "poll", slot_of("poller", 0))
    fill(node, topic, "a")
    subscribe(node, topic, name="poller", **{"from": "latest"})
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(call, node, "POST", f"{path}:pull", {"wait_s": 30})
        until(lambda: ask(node, path)["consumers"])
        fill(node, topic, "b")
        assert texts(waiting.result()["messages"]) == ["b"]


def test_dead_letters_are_explained_and_redriven(cluster):
    node, path = cluster[3], "/v1/subscriptions/failing"
    topic, letters = (remote_topic(node, one, slot_of("failing", 0)) for one in ("fail", "dead"))
    subscribe(node, topic, name="failing", dead_letter=letters)
    fill(node, topic, "ab")
    bad, good = pull(node, 2, "failing")
    respond(node, "term", bad, name="failing")
    respond(node, "ack", good, name="failing")
    until(lambda: ask(node, path)["dead_letters"] == 1)
    assert ask(node, f"{path}/messages/{bad['id']}")["state"] == "dead_lettered"
    assert ask(node, f"{path}/messages/{good['id']}")["reason"] == "it was acknowledged"
    assert httpx.post(f"{node.url}{path}:redrive", json={}, timeout=60).is_success
    consume(node, "failing", "a")


def test_key_order_survives_added_partitions(cluster):
    node, keys = cluster[4], "abcdefgh"
    topic = remote_topic(node, "grow", slot_of("ordered", 0))
    subscribe(node, topic, name="ordered", order="key")
    for key in keys:
        store(node, topic, f"{key}1", headers={"Sprawl-Key": key})
    call(node, "PUT", f"/v1/topics/{topic}", {"partitions": 16})
    for key in keys:
        store(node, topic, f"{key}2", headers={"Sprawl-Key": key})
    for number in "12":
        consume(node, "ordered", [key + number for key in keys])


def test_group_commits_lag_and_shared_subscription(cluster):
    node = cluster[1]
    topic = remote_topic(node, "group", slot_of_group("team"))
    fill(node, topic, "abc")
    group = {"group_id": "team", "topic": topic}
    call(node, "POST", "/consumer-groups", group | {"members": ["one"]}, 201)
    call(node, "POST", "/offsets", group | {"generation": 1, "offset": 4}, 400)
    call(node, "POST", "/offsets", group | {"generation": 1, "offset": 2})
    assert ask(node, "/v1/consumer-groups/team")["lag"] == 1
    until(lambda: all(ask(one, "/consumer-groups")["count"] == 1 for one in cluster))
    name = call(node, "POST", "/subscribe", group)["id"]
    assert texts(pull(node, 1, name)) == ["c"]
    call(node, "POST", "/offsets", group | {"offset": 1})
    assert texts(pull(node, 2, name)) == ["b", "c"]


def test_hold_starts_at_the_start_position_and_follows_acks(cluster):
    node = cluster[2]
    topic = remote_topic(node, "hold", slot_of("holder", 0))
    fill(node, topic, "ab")
    subscribe(node, topic, name="holder", hold_retention=True, **{"from": "latest"})
    fill(node, topic, "cde")
    call(node, "PUT", f"/v1/topics/{topic}", {"retention": {"count": 1}})
    until(lambda: payloads(node, topic) == list("cde"))
    consume(node, "holder", "cde")
    until(lambda: payloads(node, topic) == ["e"])


def test_progress_and_offsets_survive_a_join_and_a_failover(nodes):
    # A single node with existing subscriptions grows into the cluster.
    first = nodes.make("n0")
    first.start()
    names = [f"work{number}" for number in range(8)]
    call(first, "PUT", "/v1/topics/wide", {"partitions": 16}, 201)

    def publish_round(node, mark):
        for partition in range(16):
            fill(node, "wide", [f"{mark}{partition}"], partition=partition)
        return [f"{mark}{partition}" for partition in range(16)]

    def consume_round(node, mark):
        expected = publish_round(node, mark)
        for name in names:
            consume(node, name, expected)
            assert ask(node, f"/offsets/wide/{name}")["committed_offset"] == 1

    publish_round(first, "skipped")
    for name in names:
        subscribe(first, "wide", name=name, **{"from": "latest"})
        call(first, "POST", "/offsets", {"group_id": name, "topic": "wide", "offset": 1})
    consume_round(first, "a")
    cluster = [first]
    for size in (4, 5):
        while len(cluster) < size:
            cluster.append(nodes.make(f"n{len(cluster)}", first))
            cluster[-1].spawn()
        until_settled(cluster)
        consume_round(cluster[-1], f"size{size}-")
    first.kill()
    until(lambda: not {row["leader"] for row in slot_rows(cluster[1])} & {None, "n0"})
    consume_round(cluster[1], "b")


def test_retention_continues_while_the_holders_slot_has_no_quorum(nodes):
    node, *_, fourth, fifth = cluster = start_sharded(nodes)
    until_all_vote(cluster)
    lost = {fourth.name, fifth.name}
    name = name_where(node, "work", lambda r: r["leader"] in lost and lost < set(r["replicas"]))
    held, free = (
        name_where(node, prefix, lambda row: lost.isdisjoint(row["replicas"]))
        for prefix in ("held", "free")
    )
    subscribe(node, held, name=name, hold_retention=True)
    for topic in (held, free):
        call(node, "PUT", f"/v1/topics/{topic}", {"retention": {"count": 1}}, 201)
    fourth.kill()
    fifth.kill()
    until(lambda: lost.isdisjoint(row["leader"] for row in slot_rows(node)))
    for topic in (held, free):
        fill(node, topic, "abc")
    until(lambda: payloads(node, free) == ["c"])
    assert payloads(node, held) == list("abc")
