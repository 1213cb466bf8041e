"""Subscription progress is stored with each partition and fails over with it."""

import json
from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import httpx
import pytest
from websockets.sync.client import connect

from sprawl._native import slot_of
from sprawl.delivery.state.records import by_slot, progress_of
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.support.api.calls import ask, publish, store
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.three_nodes import NAMES, start_spread, topic_of
from tests.support.polling import until

# Each of the three partitions has a different leader. Node one owns the subscription.
_TOPIC = next(
    name
    for name in map("jobs{}".format, count())
    if [slot_of(name, at) % 3 for at in range(3)] == [0, 1, 2]
)
_NAME = topic_of("one", "work")


def _call(node: NodeProcess, verb: str, **body: object) -> Any:
    response = httpx.post(f"{node.url}/v1/subscriptions/{_NAME}:{verb}", json=body, timeout=60)
    assert response.status_code == 200, response.text
    return response.json()


def _fill(node: NodeProcess, *marks: str) -> None:
    """Publish one message per partition and marker, with both in the payload."""
    for mark in marks:
        for at in range(3):
            store(node, _TOPIC, f"{at}{mark}", params={"partition": at})


def _begin(nodes: Nodes, **settings: object) -> dict[str, NodeProcess]:
    made = start_spread(nodes)
    url = f"{made['one'].url}/v1/topics/{_TOPIC}"
    assert httpx.put(url, json={"partitions": 3}, timeout=60).status_code == 201
    _fill(made["one"], "a", "b")
    subscribe(made["one"], _TOPIC, name=_NAME, **settings)
    return made


def _in_flight(node: NodeProcess) -> int:
    """Return the in-flight messages that this node delivered itself."""
    response = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}, timeout=60)
    (line,) = (
        one
        for one in response.text.splitlines()
        if one.startswith("sprawl_subscription_in_flight ")
    )
    return int(float(line.split()[-1]))


def _messages(lines: Iterator[str]) -> Iterator[dict[str, Any]]:
    return (found for line in lines if "payload" in (found := json.loads(line)))


@pytest.mark.long
def test_leases_and_acks_fail_over_with_their_partition(nodes: Nodes) -> None:
    made = _begin(nodes, lease_s=600)
    head, lost, other = (made[name] for name in NAMES)
    given = _call(other, "pull")["messages"]
    assert sorted(texts(given)) == ["0a", "0b", "1a", "1b", "2a", "2b"]
    until(lambda: [_in_flight(node) for node in made.values()] == [2, 2, 2])
    by_text = {message["payload"]: message for message in given}
    respond(other, "ack", *(by_text[f"{at}a"] for at in range(3)), name=_NAME)

    url, accept = f"{head.url}/v1/subscriptions/{_NAME}:pull", {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", url, headers=accept, timeout=60) as stream:
        lost.kill()
        # The stream continues and does not receive messages leased to another consumer.
        until(lambda: publish(head, _TOPIC, "1c", params={"partition": 1}).status_code == 201)
        later = next(_messages(stream.iter_lines()))
    assert later["payload"] == "1c"
    shown = ask(other, f"/v1/subscriptions/{_NAME}")
    assert [(one["cursor"], one["in_flight"]) for one in shown["partitions"]] == [
        (1, 1),
        (1, 2),
        (1, 1),
    ]
    respond(other, "nack", by_text["1b"], name=_NAME)
    (again,) = pull(other, 1, _NAME)
    assert (again["payload"], again["attempt"]) == ("1b", 2)

    moved = httpx.post(
        f"{head.url}/store/tiers", json={"topic": _TOPIC, "tier": "disk"}, timeout=60
    )
    assert moved.is_success, moved.text
    assert head.stop() == 0
    with LogStore(head.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        own, _ = by_slot(load_subscriptions(store.state))
    lying = {
        (slot, found[1][1])
        for slot, records in own.items()
        for record in records.items()
        if (found := progress_of(*record)) and slot != slot_of(_NAME, 0)
    }
    assert lying == {(slot_of(_TOPIC, at), at) for at in range(3)}


@pytest.mark.long
@pytest.mark.no_failover
def test_credit_seeks_and_updates_apply_across_all_leaders(nodes: Nodes) -> None:
    made = _begin(nodes, lease_s=600, dead_letter="letters")
    head, other = made["one"], made["two"]
    url, accept = f"{other.url}/v1/subscriptions/{_NAME}", {"Accept": "application/x-ndjson"}
    with httpx.stream("GET", f"{url}:pull?max=3", headers=accept, timeout=60) as stream:
        messages = _messages(stream.iter_lines())
        first = list(islice(messages, 3))
        assert ask(head, f"/v1/subscriptions/{_NAME}")["in_flight"] == 3
        respond(head, "ack", *first, name=_NAME)
        second = list(islice(messages, 3))
    assert sorted(texts(first + second)) == ["0a", "0b", "1a", "1b", "2a", "2b"]
    # The request was forwarded by another node, which must not retry it.
    until(lambda: not ask(head, f"/v1/subscriptions/{_NAME}")["consumers"])

    respond(head, "term", *second, name=_NAME)
    offsets = [{"topic": _TOPIC, "partition": at, "offset": 1} for at in range(3)]
    assert _call(other, "seek", offsets=offsets)["dead_letters"] == 3
    assert _call(head, "ack", ack_ids=[one["ack_id"] for one in second])["results"] == ["stale"] * 3
    with connect(url.replace("http", "ws") + ":pull") as socket:
        socket.send(json.dumps({"credit": {"messages": 10}}))
        again = [json.loads(socket.recv(60)) for _ in range(3)]
        for message in again:
            socket.send(json.dumps({"ack": {"ack_ids": [message["ack_id"]]}}))
        assert [json.loads(socket.recv(60)) for _ in again] == [{"results": ["ok"]}] * 3
    assert sorted(texts(again)) == ["0b", "1b", "2b"]

    # A previously matched topic starts like a new one.
    for topics in (["others"], [_TOPIC]):
        _fill(head, "c")
        config = {"topics": topics, "from": "latest", "ack": "auto"}
        assert httpx.put(f"{url}?replace=true", json=config, timeout=60).status_code == 200
    _fill(head, "d")
    assert texts(pull(other, 3, _NAME)) == ["0d", "1d", "2d"]
    until(lambda: ask(head, f"/v1/subscriptions/{_NAME}")["backlog"] == 0)
