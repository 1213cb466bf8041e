"""Two replicas: either can stop gracefully, but neither continues alone after the other crashes."""

import itertools
import random
import shutil
import signal
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import httpx
import pytest

from sprawl.limits import LEADER_WAIT_NS
from tests.cluster.corruption import flip_values, read_all
from tests.faults.checker import check
from tests.faults.history import History, read_records
from tests.faults.workload import Plan, Workload
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.cluster import Nodes, Pair, until_both_replicate
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.storage.payloads import payload_files


@pytest.fixture
def pair(nodes: Nodes) -> Pair:
    """Start two nodes that each replicate every slot."""
    first = nodes.start("one")
    made = first, nodes.start("two", first)
    until_both_replicate(made)
    return made


def refusal(node: NodeProcess) -> str:
    """Return the publish error once the node detects its peer is down. Earlier requests time out."""

    def told() -> Any:
        response = publish(node, "aside", "refused")
        if response.status_code == 504:
            return None
        assert (response.status_code, response.json()["outcome"]) == (503, "none"), response.text
        assert "retry-after" in response.headers
        return response.json()["detail"] if response.json()["code"] == "no_quorum" else None

    return str(until(told))


def _waited_for_a_leader(response: httpx.Response) -> bool:
    """Return whether a leadership transfer outlasted the node's wait, as on a busy machine."""
    has_waited = response.elapsed.total_seconds() >= LEADER_WAIT_NS / 1e9
    return has_waited and response.status_code == 503 and response.json()["code"] == "no_leader"


class Retrying:
    """Publishes numbers and retries failures on the other node with the same idempotency key."""

    def __init__(self, number: int, nodes: Sequence[NodeProcess]) -> None:
        self.topic = f"r{number}"
        self.tries: list[int] = []
        self.refusals: list[str] = []
        self._nodes = nodes
        self._draw = random.Random(number)
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with httpx.Client(timeout=60) as http:
            while not self._is_over.is_set():
                self.tries.append(0)
                order = self._draw.sample(self._nodes, 2)
                for tries, node in enumerate(itertools.cycle(order), 1):
                    if self._is_taken(http, node, len(self.tries) - 1):
                        self.tries[-1] = tries
                        break
                self._is_over.wait(0.01)

    def _is_taken(self, http: httpx.Client, node: NodeProcess, number: int) -> bool:
        key = {"Idempotency-Key": str(number)}
        url = f"{node.url}/v1/topics/{self.topic}/messages"
        try:
            response = http.post(url, content=str(number), headers=key)
            while _waited_for_a_leader(response):
                response = http.post(url, content=str(number), headers=key)
        except httpx.TransportError as error:
            self.refusals.append(f"{number} by {node.name}: {error!r}")
            return False
        if not response.is_success:
            self.refusals.append(f"{number} by {node.name}: {response.json()['detail']}")
        return response.is_success

    def end(self) -> None:
        self._is_over.set()
        self._thread.join(60)
        assert not self._thread.is_alive()


@pytest.mark.long
def test_a_rolling_restart_needs_at_most_one_retry(pair: Pair, tmp_path: Path) -> None:
    plan = Plan(topics=1, producers=1, readers=2, pace_s=0.02, answer_s=20)
    with History(tmp_path / "history.jsonl") as history:
        loads = [Workload(node.port, history, plan, at) for at, node in enumerate(pair)]
        loads[0].make_topics()
        with loads[0], loads[1]:
            clients = [Retrying(number, pair) for number in range(2)]
            for node in (*pair, *pair):
                stays = loads[node is pair[0]]
                stays.wait_for(20)
                assert node.stop() == 0
                stays.wait_for(20)
                node.start()
                until_both_replicate(pair)
            for client in clients:
                client.end()
        for load in loads:
            load.final_read(60)
        report = check(read_records(history.path))
    assert report.is_good, report.lines()
    for client in clients:
        assert len(client.tries) > 100
        assert max(client.tries) <= 2, [r for r in client.refusals if "ConnectError" not in r]
        for node in pair:
            found = ask(node, f"/v1/topics/{client.topic}/messages?limit=1000&from=earliest")
            sent = [str(number) for number in range(len(client.tries))][:1_000]
            assert [message["payload"] for message in found["messages"]] == sent


@pytest.mark.parametrize("starts_first", ["last stopped", "first stopped"])
@pytest.mark.long
def test_the_last_node_to_stop_has_all_messages(pair: Pair, starts_first: str) -> None:
    first, last = random.Random(starts_first).sample(pair, 2)
    store(first, "t", "0")
    assert first.stop() == 0
    store(last, "t", "1")
    assert last.stop() == 0
    if starts_first == "last stopped":
        last.start()
        store(last, "t", "2")
        first.start()
    else:
        first.spawn()
        waits = f"waiting for node {last.name} at {last.address}:{last.bind_port}"
        until(lambda: waits in first.log.read_text())
        ready = httpx.get(f"{first.url}/ready", timeout=60)
        assert ready.status_code == 503
        assert f"missing: node {last.name} at" in ready.text
        assert publish(first, "t", "x").status_code == 503
        last.start()
        until(first.is_ready)
        # Rejoining changes the replica sets, during which a publish may get a retryable 503.
        store(last, "t", "2")
    until_both_replicate(pair)
    for node in pair:
        assert payloads(node, "t") == ["0", "1", "2"]


@pytest.mark.long
def test_one_node_can_run_alone_after_a_simultaneous_shutdown(pair: Pair) -> None:
    store(pair[0], "t", "0")
    for node in pair:
        node.signal(signal.SIGTERM)
    assert [node.wait(60) for node in pair] == [0, 0]
    for node in pair:
        node.spawn()
    # Start each node alone. One of them has all replica assignments and needs no peer.
    left: NodeProcess = until(lambda: next((node for node in pair if node.is_ready()), None))
    other = pair[left is pair[0]]
    other.kill()
    store(left, "t", "1")
    other.start()
    until_both_replicate(pair)
    for node in pair:
        assert payloads(node, "t") == ["0", "1"]


@pytest.mark.long
@pytest.mark.parametrize("lost", [0, 1])
def test_the_survivor_of_a_crash_explains_how_to_recover(pair: Pair, lost: int) -> None:
    killed, left = pair[lost], pair[1 - lost]
    for number in range(3):
        store(killed, "t", str(number))
    store(killed, "t.x", "3")
    until(lambda: len(ask(left, "/v1/topics/t/messages?read=follower")["messages"]) == 3)
    killed.kill()
    why = refusal(left)
    assert "1 of 2 voters of the cluster can be reached" in why
    assert f"node {killed.name} at {killed.address}:{killed.bind_port}" in why
    assert (
        f"Restart it or, if it is permanently lost, run on this host: sprawlctl cluster remove {killed.name} --force"
        in why
    )
    assert payloads(left, "t") == ["0", "1", "2"]
    assert payloads(left, "t.*") == ["3"]
    assert ask(left, "/v1/topics/t")["messages"] == 3
    left.kill()
    left.start("/health")
    # The node reports that it cannot know which messages were acknowledged.
    assert httpx.get(f"{left.url}/v1/topics/t/messages", timeout=60).status_code == 503
    killed.start()
    until(lambda: publish(left, "t", "3").status_code == 201)
    for node in pair:
        until(lambda node=node: payloads(node, "t") == ["0", "1", "2", "3"])


def remove(node: NodeProcess, name: str) -> httpx.Response:
    """Tell a node that its peer is permanently lost."""
    return httpx.post(f"{node.url}/v1/cluster/members/{name}:remove?force=true", timeout=60)


@pytest.mark.long
def test_the_survivor_continues_after_permanent_loss_of_its_peer(pair: Pair) -> None:
    lost, left = pair
    store(left, "t", "0")
    rejected = remove(left, "one")
    assert (rejected.status_code, rejected.json()["code"]) == (409, "cannot_force")
    assert "remove it without force" in rejected.json()["detail"]
    lost.kill()
    refusal(left)
    # There is no quorum for the removal, and waiting would not help.
    plain = httpx.post(f"{left.url}/v1/cluster/members/one:remove", timeout=60)
    assert (plain.status_code, plain.json()["code"]) == (409, "no_majority")
    assert "sprawlctl cluster remove one --force -n http://localhost:" in plain.json()["detail"]
    assert remove(left, "one").json() == {
        "node_id": "one",
        "status": "removed",
        "dry_run": False,
        "effects": ANY,
    }
    store(left, "t", "1")
    # The survivor now runs alone and rejects the old node and its stale data.
    left.kill()
    left.start()
    store(left, "t", "2")
    lost.spawn()
    assert lost.wait(60) == 1
    assert "this node was removed from its cluster" in lost.log.read_text()
    shutil.rmtree(lost.directory)
    lost.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{left.bind_port}"
    lost.start()
    until_both_replicate(pair)
    for node in pair:
        assert payloads(node, "t") == ["0", "1", "2"]


@pytest.mark.long
def test_the_survivor_can_be_forced_to_continue_if_the_leader_dies_during_removal(
    pair: Pair,
) -> None:
    leader = ask(pair[0], "/v1/cluster")["leader"]
    gone, left = pair if pair[0].node_id == leader else pair[::-1]
    store(left, "t", "a")
    response = httpx.post(f"{gone.url}/v1/cluster/members/{leader}:remove", timeout=60)
    gone.kill()
    assert response.status_code == 200, response.text
    until(lambda: remove(left, gone.name).status_code == 200)
    until(lambda: publish(left, "t", "b").status_code == 201)
    assert payloads(left, "t") == ["a", "b"]


@pytest.mark.parametrize("asked", [0, 1])
@pytest.mark.long
def test_the_follower_continues_after_the_leader_is_removed(pair: Pair, asked: int) -> None:
    leader = ask(pair[0], "/v1/cluster")["leader"]
    gone, left = pair if pair[0].node_id == leader else pair[::-1]
    store(left, "t", "a")
    response = httpx.post(f"{pair[asked].url}/v1/cluster/members/{leader}:remove", timeout=60)
    assert response.status_code == 200, response.text
    until(lambda: publish(left, "t", "b").status_code == 201, timeout_s=10)
    assert gone.wait(60) == 1
    assert payloads(left, "t") == ["a", "b"]


@pytest.mark.long
def test_a_wiped_node_rejoins_as_a_new_member(pair: Pair) -> None:
    left, lost = pair
    store(left, "t", "0")
    lost.kill()
    shutil.rmtree(lost.directory)
    lost.start("/health")
    refusal(left)
    assert remove(left, "two").json() == {
        "node_id": "two",
        "status": "removed",
        "dry_run": False,
        "effects": ANY,
    }
    until(lost.is_ready)
    until_both_replicate(pair)
    assert payloads(lost, "t") == ["0"]


@pytest.mark.long
def test_a_node_that_released_its_assignments_does_not_continue_alone(pair: Pair) -> None:
    left, gone = pair
    assert left.stop() == 0
    store(gone, "t", "0")
    gone.kill()
    left.start("/health")
    rejected = until(lambda: (response := remove(left, "two")).status_code == 409 and response)
    assert "two continued without this node" in rejected.json()["detail"]
    gone.start()
    until(left.is_ready)
    assert payloads(left, "t") == ["0"]


@pytest.mark.long
def test_adding_a_third_node_tolerates_one_crash(pair: Pair, nodes: Nodes) -> None:
    store(pair[0], "t", "0")
    third = nodes.start("three", pair[0])
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(third, "/v1/slots")["slots"]))
    until(lambda: sum(m["voter"] for m in ask(third, "/v1/cluster")["members"]) == 3)
    pair[0].kill()
    until(lambda: publish(third, "t", "1").status_code == 201)
    assert payloads(pair[1], "t") == ["0", "1"]


@pytest.mark.long
def test_shutdown_is_bounded_when_the_peer_is_unresponsive(pair: Pair) -> None:
    stops, silent = pair
    silent.signal(signal.SIGSTOP)
    began_s = time.monotonic()
    assert stops.stop() == 0
    assert time.monotonic() - began_s < 20
    silent.signal(signal.SIGCONT)
    refusal(silent)
    stops.start()
    until(lambda: publish(silent, "t", "0").status_code == 201)


def start_damaged(node: NodeProcess) -> None:
    """Corrupt one byte in a stopped node's log and start the node."""
    for file in payload_files(node.directory):
        file.write_bytes(file.read_bytes().replace(b"here it is damaged", b"here it is Damaged"))
    node.start("/health")
    assert "is corrupt: this node will repair its log" in node.log.read_text()


@pytest.mark.long
@pytest.mark.parametrize("damaged", [0, 1])
def test_the_peer_of_a_node_with_a_corrupt_log_continues_alone(pair: Pair, damaged: int) -> None:
    node, sound = pair[damaged], pair[1 - damaged]
    store(sound, "t", "here it is damaged")
    until(lambda: "Replication caught up" in node.log.read_text())
    node.kill()
    # No peer can supply a state record, so the log is replaced by snapshots.
    flip_values(node, b"state", lambda key: key == b"time")
    start_damaged(node)
    until(lambda: publish(sound, "t", "1").status_code == 201)
    until(lambda: "Restored the corrupt log" in node.log.read_text())
    until_both_replicate(pair)
    assert payloads(node, "t") == ["here it is damaged", "1"]


@pytest.mark.long
def test_a_node_that_lost_its_log_does_not_continue_alone(pair: Pair) -> None:
    node, sound = pair
    store(sound, "t", "here it is damaged")
    until(lambda: "Replication caught up" in node.log.read_text())
    for one in pair:
        one.kill()
    start_damaged(node)
    # The node must replay the Raft log first.
    rejected = until(lambda: (response := remove(node, "two")).status_code != 503 and response)
    assert rejected.status_code == 409
    assert "only two has all data: start that node" in rejected.json()["detail"]
    sound.start("/health")
    until_both_replicate(pair)
    # The leader has also just started.
    assert read_all(node, "t") == (["here it is damaged"], [])


@pytest.mark.long
@pytest.mark.no_failover
def test_a_tier_move_evicts_from_memory_on_both_nodes(pair: Pair) -> None:
    for number in range(5):
        store(pair[1], "t", str(number))
    asked = {"topic": "t", "tier": "disk"}
    assert httpx.post(f"{pair[1].url}/store/tiers", json=asked, timeout=60).status_code == 200
    for node in pair:
        shown = httpx.get(f"{node.url}/store", timeout=60).json()
        assert (shown["memory"]["messages"], shown["disk"]["messages"]) == (0, 5)
