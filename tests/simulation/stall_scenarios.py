"""Scripted runs in which a node's Raft thread, disk or whole process stalls at a bad time."""

import json
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import httpx

from sprawl.delivery.state.records import slot_of_subscription
from sprawl.limits import SHARD_POLL_S, SHARD_READ_WAIT_S, SLOTS_COUNT
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.calls import ask, payloads, store
from tests.support.api.tiers import to_disk
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import FETCH, fetch_request, values
from tests.support.nodes.sharded import leader_first, slot_rows
from tests.support.nodes.variants.timers import set_constant
from tests.support.polling import until

_PARTITIONS_COUNT, _MESSAGES_COUNT = 16, 64
_READS: Final = (
    "/v1/topics/t/messages?from=earliest",
    "/v1/topics/t/messages?from=earliest&read=follower",
    "/v1/topics/t/messages?from=earliest&wait=0.1",
    "/v1/topics/t/messages?from=cursor:{cursor}&wait=0.1",
    "/v1/topics/%3E/messages?from=earliest",
)


def _raft_leader(cluster: list[SimulatedNode]) -> SimulatedNode | None:
    """Return the one of these nodes that all of them follow, or None."""
    names = {ask(node, "/v1/cluster")["leader"] for node in cluster}
    return next((node for node in cluster if names == {node.name}), None)


def hung_raft_leader(nodes: SimulatedNodes, _: Path) -> None:
    """A leader whose Raft thread hangs is replaced before its quiesced followers time out."""
    deployment = Deployment(nodes, 4, None, 0)
    # For 30 s, the failure detector tolerates a node that was slow at startup.
    time.sleep(35)
    leader = _raft_leader(deployment.nodes)
    others = [node for node in deployment.nodes if node is not leader]
    leader.stall_raft(10)
    until(lambda: _raft_leader(others), timeout_s=2.5)
    until(lambda: _raft_leader(deployment.nodes), interval_s=1)
    deployment.wait_until_settled()


def shutdown_with_slow_followers(nodes: SimulatedNodes, _: Path) -> None:
    """A stopping leader retries a leadership transfer whose target has not caught up in time."""
    leader, *followers = leader_first(Deployment(nodes, 3, None, 0).nodes, "t")
    store(leader, "t", "before")
    for node in followers:
        node.stall_syncs(2)
    with closing(HTTPConnection(leader.address, leader.port)) as connection:
        connection.request("POST", "/v1/topics/t/messages", "unsynced")
        time.sleep(0.01)
        assert leader.stop() == 0
    assert "before leadership transfer completed" not in leader.log.read_text()
    until(
        lambda: {row["leader"] for row in slot_rows(followers[0])}.isdisjoint({leader.name, None})
    )
    assert payloads(followers[0], "t") == ["before", "unsynced"]
    assert not any(f"Node {leader.name} is down" in node.log.read_text() for node in followers)


def pause_during_a_shard_read(nodes: SimulatedNodes, _: Path) -> None:
    """A long poll gets a message whose disk read ends just as its leader stops waiting for it."""
    deployment = Deployment(nodes, 4, None, 0)
    leader = leader_first(deployment.nodes, "a")[0]
    rows, names = slot_rows(leader), (f"work-{number}" for number in range(100))
    name = next(one for one in names if rows[slot_of_subscription(one)]["leader"] != leader.name)
    owner = next(
        n for n in deployment.nodes if n.name == rows[slot_of_subscription(name)]["leader"]
    )
    path = f"/v1/subscriptions/{name}"
    deployment.call("PUT", path, {"topics": ["a"], "lease_s": 600})
    # The poll ends before the owner would ask all shards again anyway.
    for events_count in range(30):
        store(leader, "a", str(events_count))
        to_disk(leader, "a")
        with closing(HTTPConnection(owner.address, owner.port, timeout=20)) as connection:
            body, headers = (
                json.dumps({"wait_s": SHARD_POLL_S / 2}),
                {"Content-Type": "application/json"},
            )
            connection.request("POST", f"{path}:pull", body, headers)
            nodes.scheduler.step(events_count)
            leader.pause(SHARD_READ_WAIT_S)
            messages = json.load(connection.getresponse())["messages"]
        assert [message["payload"] for message in messages] == [str(events_count)], events_count


def _has_all_leaders(node: SimulatedNode) -> bool:
    return sum(one["leads"] for one in ask(node, "/v1/cluster")["members"]) == SLOTS_COUNT


def _read_if_complete(node: SimulatedNode, path: str) -> Any:
    """Return the body of a response, or None if the node rejects the read or adds a warning."""
    response = httpx.get(node.url + path, timeout=60)
    assert response.status_code in (200, 503), (path, response.text)
    is_qualified = response.status_code == 503 or "Sprawl-Warning" in response.headers
    return None if is_qualified else response.json()


def _incomplete_responses(node: SimulatedNode, cursor: str) -> Iterator[object]:
    """Yield each response that claims to be complete but is not."""
    get = partial(_read_if_complete, node)
    for path in _READS:
        page = get(path.format(cursor=cursor))
        if page and page["up_to_date"] and len(page["messages"]) != _MESSAGES_COUNT:
            yield path, len(page["messages"])
    if (topic := get("/v1/topics/t")) and topic["messages"] != _MESSAGES_COUNT:
        yield "description", topic["messages"]
    if (listed := get("/v1/topics")) and listed["topics"][0]["messages"] != _MESSAGES_COUNT:
        yield "list", listed["topics"]
    # ``get`` rejects a 404.
    if (found := get("/v1/messages/last")) and found["payload"] != str(_MESSAGES_COUNT - 1):
        yield "lookup by idempotency key", found
    with connect(node) as wire:
        for number in range(_PARTITIONS_COUNT):
            response = wire.call(FETCH, 11, fetch_request("t", partition=number))
            (fetched,) = response.responses[0].partitions
            is_complete = len(values(fetched)) == _MESSAGES_COUNT // _PARTITIONS_COUNT
            if not fetched.error_code and not is_complete:
                yield "Kafka", number, fetched.high_watermark


def _reads_after_a_full_restart(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """No read presents a partial log as complete while the new leaders cannot commit."""
    deployment = Deployment(nodes, count, None, 0)
    cluster, first = deployment.nodes, deployment.nodes[0]
    deployment.call("PUT", "/v1/topics/t", {"partitions": _PARTITIONS_COUNT})
    cursor = ask(first, "/v1/topics/t/messages?from=earliest")["cursor"]
    for number in range(_MESSAGES_COUNT):
        headers = {"Idempotency-Key": "last"} if number == _MESSAGES_COUNT - 1 else {}
        params = {"partition": number % _PARTITIONS_COUNT}
        store(first, "t", str(number), params=params, headers=headers)
    for node in cluster:
        node.kill()
    # The nodes would otherwise give up their slots.
    set_constant("limits.DISK_STUCK_S", 600)
    # The reads of one node take about seven seconds during the stall.
    stall_s = 5 + 7 * count
    end_s = time.monotonic() + stall_s + count + 1
    for number, node in enumerate(cluster):
        node.spawn()
        # The leaders then become current one after another, while the reads continue.
        node.stall_syncs(stall_s + number)
    for node in cluster:
        until(lambda node=node: node.is_ready() and _has_all_leaders(node))
    assert _read_if_complete(first, _READS[0]) is None, "the stall has no effect"
    while time.monotonic() < end_s:
        for node in cluster:
            wrong = list(_incomplete_responses(node, cursor))
            assert not wrong, (node.name, wrong)
        time.sleep(0.3)
    for node in cluster:
        # The first page can be short if other nodes store some of the partitions.
        for topic in ("t", "%3E"):
            assert sorted(map(int, payloads(node, topic))) == list(range(_MESSAGES_COUNT))
        absent = f"{node.url}/v1/messages/absent"
        until(lambda absent=absent: httpx.get(absent, timeout=60).status_code == 404)


STALL_SCENARIOS: Final = {
    "hung_raft_leader": hung_raft_leader,
    "shutdown_with_slow_followers": shutdown_with_slow_followers,
    "pause_during_a_shard_read": pause_during_a_shard_read,
    "reads_after_a_restart_of_three_nodes": partial(_reads_after_a_full_restart, count=3),
    "reads_after_a_restart_of_four_nodes": partial(_reads_after_a_full_restart, count=4),
}
