"""Larger clusters prune old messages to three copies, which stay readable as members change."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.cluster.conftest import Nodes, ask, payloads, retry_unavailable, until, until_all_vote
from tests.cluster.test_two_nodes import ctl
from tests.faults.bucket import rows_of, settings_of
from tests.faults.node import NodeProcess

_TOPICS = tuple(f"t{number}" for number in range(40))
_YOUNG = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1"}
_MESSAGE_BYTES = 2_000

Sent = dict[str, list[str]]


def _storage_nodes(
    nodes: Nodes, count: int, program: str = "fast-reassign", **settings: str
) -> list[NodeProcess]:
    """Start the nodes and wait until each has replica assignments."""
    first = nodes.make("n0", **_YOUNG, **settings)
    made = [first, *(nodes.make(f"n{n}", first, **_YOUNG, **settings) for n in range(1, count))]
    for node in made:
        node.program = program
        node.start()
    _until_held_by(made)
    return made


def _reported(node: NodeProcess, path: str) -> Any:
    def answer() -> Any:
        try:
            return ask(node, path)
        except httpx.TransportError:
            # The node is restarting to install a snapshot.
            return None

    return until(answer)


def _until_held_by(holders: Sequence[NodeProcess]) -> None:
    def named(node: NodeProcess) -> set[str]:
        return {
            one["node_id"] for one in _reported(node, "/v1/cluster")["members"] if one["replicas"]
        }

    until(lambda: all(named(node) == {one.name for one in holders} for node in holders))


def _publish(node: NodeProcess, sent: Sent, topics: Sequence[str] = _TOPICS * 10) -> None:
    """Publish to all topics round-robin, so that their messages are interleaved."""
    with httpx.Client(timeout=60) as http:
        for topic in topics:
            key = f"{topic}-{len(sent.setdefault(topic, []))}"
            text = key.ljust(_MESSAGE_BYTES, ".")
            url, headers = f"{node.url}/v1/topics/{topic}/messages", {"Idempotency-Key": key}
            until(lambda: http.post(url, content=text, headers=headers).is_success)  # noqa: B023 # it has run before the next
            sent[topic].append(text)


def _disk(node: NodeProcess) -> dict[str, Any]:
    disk: dict[str, Any] = _reported(node, "/v1/tiers")["tiers"][1]
    return disk


def _copies(holders: Iterable[NodeProcess], sent: Sent) -> float:
    """Return the mean disk copies per message, or 0 while any are in memory or need a refill."""
    disks = [_disk(node) for node in holders]
    count = sum(map(len, sent.values()))
    if any(disk["messages"] != count or disk["lacking_slots"] for disk in disks):
        return 0
    shed_bytes = sum(disk["shed_bytes"] for disk in disks)
    # The entry header, batch header and key add about 142 bytes.
    return len(disks) - shed_bytes / (count * (_MESSAGE_BYTES + 142))


def _are_three(holders: Sequence[NodeProcess], sent: Sent) -> Callable[[], bool]:
    return lambda: abs(_copies(holders, sent) - 3) < 0.02


def _check(node: NodeProcess, sent: Sent) -> None:
    assert {topic: payloads(node, topic) for topic in sent} == sent


@pytest.mark.long
def test_five_nodes_prune_to_three_copies_and_survive_three_successive_losses(
    nodes: Nodes,
) -> None:
    holders, sent = _storage_nodes(nodes, 5), Sent()
    _publish(holders[0], sent)
    until(_are_three(holders, sent))
    _check(holders[0], sent)
    made = httpx.put(
        f"{holders[1].url}/v1/subscriptions/all", json={"topics": ["*"], "from": "earliest"}
    )
    assert made.is_success, made.text
    given: list[str] = []
    while len(given) < sum(map(len, sent.values())):
        url = f"{holders[1].url}/v1/subscriptions/all:pull"
        pulled = httpx.post(url, json={"max": 100, "wait_s": 20}, timeout=60).json()["messages"]
        assert pulled
        given += [message["payload"] for message in pulled]
    assert sorted(given) == sorted(text for texts in sent.values() for text in texts)

    for _ in range(2):
        holders.pop(0).kill()
        _check(holders[0], sent)
        _until_held_by(holders)
        until(_are_three(holders, sent))
    assert [_disk(node)["shed_bytes"] for node in holders] == [0, 0, 0]
    holders.pop(0).kill()
    _check(holders[0], sent)
    assert [_disk(node)["damaged_count"] for node in holders] == [0, 0]


@pytest.mark.long
def test_seven_nodes_prune_to_three_copies_and_have_five_voters(nodes: Nodes) -> None:
    holders, sent = _storage_nodes(nodes, 7), Sent()
    _publish(holders[0], sent)
    until(_are_three(holders, sent))
    assert all(_disk(node)["shed_bytes"] for node in holders)
    until(lambda: sum(m["voter"] for m in _reported(holders[0], "/v1/cluster")["members"]) == 5)
    holders.pop(0).kill()
    _publish(holders[-1], sent, _TOPICS)
    _check(holders[-1], sent)


@pytest.mark.long
def test_a_new_node_installs_a_pruned_snapshot_and_fetches_its_history(nodes: Nodes) -> None:
    holders, sent = _storage_nodes(nodes, 4), Sent()
    _publish(holders[0], sent)
    until(_are_three(holders, sent))
    fifth = nodes.make("n4", holders[0], **_YOUNG)
    fifth.program = "fast-reassign"
    fifth.start()
    holders.append(fifth)
    _until_held_by(holders)
    until(_are_three(holders, sent))
    assert all(_disk(node)["shed_bytes"] for node in holders)
    for node in holders:
        node.kill()
    for node in holders:
        node.spawn()
    for node in holders:
        until(node.is_ready)
    _check(fifth, sent)
    until(_are_three(holders, sent))


@pytest.mark.long
def test_dropping_the_last_copy_requires_force_and_is_reported_to_readers(
    nodes: Nodes,
) -> None:
    holders, sent = _storage_nodes(nodes, 5, "deferred-pruning"), Sent()
    coordinator, last = holders[0], holders[2]

    def post(path: str) -> httpx.Response:
        return httpx.post(coordinator.url + path, timeout=60)

    _publish(coordinator, sent, _TOPICS * 2)
    until(lambda: _copies(holders, sent) == 5)
    assert until(lambda: post("/v1/cluster:upgrade").json().get("changed"))
    until(_are_three(holders, sent))
    for node in holders[:2:-1]:
        until(lambda: post(f"/v1/cluster/members/{node.name}:remove").is_success)  # noqa: B023 # it has run before the next
    _until_held_by(holders[:3])
    until_all_vote(holders[:3])
    last.kill()
    path = f"/v1/cluster/members/{last.name}:remove"
    assert retry_unavailable(lambda: post(path)).json()["code"] == "last_replica"
    reported = ctl(
        coordinator, "cluster", "remove", last.name, "--force", "--dry-run", "-o", "json"
    ).stdout
    assert "are lost permanently" in reported and "continue alone" not in reported
    until(lambda: post(f"{path}?force=true").is_success)
    pages = {topic: ask(coordinator, f"/v1/topics/{topic}/messages") for topic in sent}
    lost = {topic for topic, page in pages.items() if page.get("gaps")}
    assert lost and lost != sent.keys()
    for topic in lost:
        (gap,) = pages[topic]["gaps"]
        assert (gap["from"], gap["to"], gap["reason"]) == (0, 2, "damaged")
    _check(coordinator, {topic: texts for topic, texts in sent.items() if topic not in lost})


@pytest.mark.needs("duckdb")
@pytest.mark.long
def test_a_leader_uploads_pruned_data_and_the_last_copy_blocks_removal(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects, moved, kept = tmp_path / "objects", Sent(), Sent()
    holders = _storage_nodes(nodes, 4, "deferred-pruning", **settings_of(objects))
    coordinator = holders[0]

    def post(path: str, **body: str) -> httpx.Response:
        return httpx.post(coordinator.url + path, json=body or None, timeout=60)

    _publish(coordinator, moved, _TOPICS * 2)
    until(lambda: _copies(holders, moved) == 4)
    assert until(lambda: post("/v1/cluster:upgrade").json().get("changed"))
    until(_are_three(holders, moved))
    assert _disk(coordinator)["shed_bytes"]

    def is_moved() -> bool:
        post("/store/tiers", topic=_TOPICS[0], tier="cloud")
        return not any(_disk(node)["messages"] for node in holders)

    until(is_moved)
    _check(coordinator, moved)

    _publish(coordinator, kept, [f"later-{topic}" for topic in _TOPICS])
    until(_are_three(holders, kept))
    for node in holders[:1:-1]:
        until(lambda: post(f"/v1/cluster/members/{node.name}:remove").is_success)  # noqa: B023 # it has run before the next
    _until_held_by(holders[:2])
    rejected = post("/v1/cluster/members/n1:remove")
    assert (rejected.status_code, rejected.json()["code"]) == (409, "last_replica")
    assert "no other reachable storage node has all messages" in rejected.json()["detail"]
    assert post("/v1/cluster/members/n1:remove?force=true").status_code == 409
    _check(coordinator, kept)
    nodes.close()
    query = 'select count(*), count(distinct (topic_id, "offset")) from messages'
    assert [tuple(row) for row in rows_of(objects, query)] == [(2 * len(_TOPICS),) * 2]
