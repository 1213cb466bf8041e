"""Of more than three holders, three have each old message; all read it, and none is lost when holders change."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import httpx

from tests.cluster.conftest import Nodes, ask, payloads, until
from tests.faults.node import NodeProcess

_TOPICS = tuple(f"t{number}" for number in range(40))
_YOUNG = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "1"}
_MESSAGE_BYTES = 2_000

Sent = dict[str, list[str]]


def _holders(nodes: Nodes, count: int, **settings: str) -> list[NodeProcess]:
    """So many nodes, once each counts for some slots."""
    first = nodes.make("n0", **_YOUNG, **settings)
    made = [first, *(nodes.make(f"n{n}", first, **_YOUNG, **settings) for n in range(1, count))]
    for node in made:
        node.program = "impatient"
        node.start()
    _until_held_by(made)
    return made


def _told(node: NodeProcess, path: str) -> Any:
    def answer() -> Any:
        try:
            return ask(node, path)
        except httpx.TransportError:
            # It starts again with a copy of the log.
            return None

    return until(answer)


def _until_held_by(holders: Sequence[NodeProcess]) -> None:
    def named(node: NodeProcess) -> set[str]:
        return {one["node_id"] for one in _told(node, "/v1/cluster")["members"] if one["replicas"]}

    until(lambda: all(named(node) == {one.name for one in holders} for node in holders))


def _publish(node: NodeProcess, sent: Sent) -> None:
    """Messages of all topics in turns, so that they lie between each other."""
    with httpx.Client(timeout=60) as http:
        for topic in _TOPICS * 10:
            key = f"{topic}-{len(sent.setdefault(topic, []))}"
            text = key.ljust(_MESSAGE_BYTES, ".")
            url, headers = f"{node.url}/v1/topics/{topic}/messages", {"Idempotency-Key": key}
            until(lambda: http.post(url, content=text, headers=headers).is_success)  # noqa: B023 # it has run before the next
            sent[topic].append(text)


def _disk(node: NodeProcess) -> dict[str, Any]:
    disk: dict[str, Any] = _told(node, "/v1/tiers")["tiers"][1]
    return disk


def _copies(holders: Iterable[NodeProcess], sent: Sent) -> float:
    """On how many disks a message lies, as a mean; 0 while memory has some, or somebody lacks its share."""
    disks = [_disk(node) for node in holders]
    count = sum(map(len, sent.values()))
    if any(disk["messages"] != count or disk["lacking_slots"] for disk in disks):
        return 0
    shed_bytes = sum(disk["shed_bytes"] for disk in disks)
    # Envelope, batch and key add some 160 bytes.
    return len(disks) - shed_bytes / (count * (_MESSAGE_BYTES + 160))


def _are_three(holders: Sequence[NodeProcess], sent: Sent) -> Callable[[], bool]:
    return lambda: abs(_copies(holders, sent) - 3) < 0.02


def _check(node: NodeProcess, sent: Sent) -> None:
    assert {topic: payloads(node, topic) for topic in sent} == sent


def test_old_messages_lie_on_three_of_five_disks_and_outlive_the_loss_of_three_nodes_in_turn(
    nodes: Nodes,
) -> None:
    holders, sent = _holders(nodes, 5), Sent()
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


def test_a_new_holder_begins_with_a_log_that_has_shed_and_gets_its_share(nodes: Nodes) -> None:
    holders, sent = _holders(nodes, 4), Sent()
    _publish(holders[0], sent)
    until(_are_three(holders, sent))
    fifth = nodes.make("n4", holders[0], **_YOUNG)
    fifth.program = "impatient"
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
