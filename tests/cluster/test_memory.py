"""Three diskless nodes: a majority holds each message, and killed nodes recover automatically."""

import shutil
from collections.abc import Callable

import httpx
import pytest

from tests.cluster.publisher import Publisher
from tests.support.api.calls import ask, payloads, publish, retry_unavailable, store
from tests.support.api.cluster_status import replicas
from tests.support.nodes.cluster import DISKLESS, Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import leader_first, until_settled
from tests.support.polling import until


def lose_memory(node: NodeProcess) -> None:
    """Simulate a reboot of the node's machine."""
    (node.directory / "memory" / "machine").write_text("another-run 1\n")
    # Only log output from here on is relevant.
    node.log.write_text("")


def has_recovered(node: NodeProcess) -> bool:
    """Return True once the node has recovered its log. Until then, failover waits for others."""
    return "Recovered the lost in-memory log" in node.log.read_text()


def lose_directory(node: NodeProcess) -> None:
    """Simulate restarting a container that has no volume."""
    shutil.rmtree(node.directory)


@pytest.fixture
def three(nodes: Nodes) -> list[NodeProcess]:
    """Start three nodes that each replicate every slot."""
    first = nodes.make("one", **DISKLESS)
    made = [first, nodes.make("two", first, **DISKLESS), nodes.make("three", first, **DISKLESS)]
    for node in made:
        node.start()
    until(lambda: all(replicas(node) == {3} for node in made))
    until_settled(made)
    store(first, "t", "before")
    return made


def has_all(node: NodeProcess, publisher: Publisher) -> bool:
    """Return True if the node stores every message locally."""
    count: int = ask(node, "/store")["memory"]["messages"]
    return count == len(publisher.sent)


@pytest.mark.long
def test_quorum_is_the_default_and_survives_leader_loss(three: list[NodeProcess]) -> None:
    receipt = retry_unavailable(lambda: publish(three[1], "other", "0"))
    assert receipt.headers["Sprawl-Durability"] == "quorum"
    assert receipt.json()["durability"] == {
        "asked": "quorum",
        "reached": "quorum",
        "replicas": 2,
        "fsynced": 0,
    }
    rejected = publish(three[1], "t", "x", params={"durability": "quorum-disk"})
    assert rejected.status_code == 422
    assert "it offers: memory, quorum." in rejected.json()["detail"]
    publisher = Publisher()
    for number in range(30):
        publisher.publish(three[number % 3])
    killed = leader_first(three, "t")[0]
    left = [node for node in three if node is not killed]
    killed.kill()
    publisher.publish(left[0])
    for node in left:
        assert payloads(node, "t") == publisher.sent
        assert ask(node, "/store")["disk"]["enabled"] is False


@pytest.mark.parametrize("lose", [lose_memory, lose_directory])
@pytest.mark.long
def test_a_wiped_node_recovers_from_its_peers_and_rejoins_the_quorum(
    three: list[NodeProcess], lose: Callable[[NodeProcess], None]
) -> None:
    publisher = Publisher()
    for number in range(30):
        publisher.publish(three[number % 3])
    # The first node has no seeds, and a node without a directory needs them.
    lost = three[1]
    lost.kill()
    lose(lost)
    publisher.publish(three[0])
    lost.start()
    until(lambda: replicas(three[0]) == {3} and has_all(lost, publisher))
    until(lambda: lose is lose_directory or has_recovered(lost))
    until(lambda: all(member["voter"] for member in ask(three[0], "/v1/cluster")["members"]))
    # The recovered node is needed for a majority once another node fails.
    three[0].kill()
    publisher.publish(lost)
    assert payloads(lost, "t") == publisher.sent


@pytest.mark.long
def test_the_cluster_restarts_empty_when_all_nodes_lose_their_memory(
    three: list[NodeProcess],
) -> None:
    for node in three:
        node.kill()
        lose_memory(node)
    for node in three:
        node.spawn()
    until(lambda: all(node.is_ready() for node in three))
    assert ask(three[1], "/v1/topics")["topics"] == []
    publisher = Publisher()
    publisher.sent.clear()
    publisher.publish(three[2])
    until(lambda: all(has_recovered(node) for node in three))
    leader_first(three, "t")[0].kill()
    left = [node for node in three if node.is_running()]
    publisher.publish(left[0])
    assert payloads(left[1], "t") == publisher.sent


@pytest.mark.long
def test_the_last_survivor_bootstraps_a_cluster_with_its_messages(
    three: list[NodeProcess],
) -> None:
    until(lambda: ask(three[0], "/store")["memory"]["messages"] == 1)
    for node in three:
        node.kill()
    # Follow the documented procedure for permanent loss of the other nodes.
    shutil.rmtree(three[0].directory / "raft")
    three[0].start()
    assert payloads(three[0], "t") == ["before"]


@pytest.mark.long
def test_a_join_is_rejected_while_the_seed_has_data_that_it_cannot_replicate(nodes: Nodes) -> None:
    first = nodes.start("one", **DISKLESS)
    store(first, "t", "before")
    second = nodes.make("two", first, **DISKLESS)
    second.start("/status")
    reason = "holds 1 message in 1 topic only in memory"
    until(lambda: reason in httpx.get(f"{second.url}/ready", timeout=60).text)
    assert ask(first, "/status")["cluster_members"] == ["one"]
    assert payloads(first, "t") == ["before"]
    first.stop()
    first.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{first.bind_port}"
    first.start()
    until(second.is_ready)
    until(lambda: replicas(second) == {2})
    assert (
        retry_unavailable(lambda: publish(second, "t", "after")).headers["Sprawl-Durability"]
        == "quorum"
    )
    assert payloads(first, "t") == ["after"]


@pytest.mark.long
def test_a_diskless_replica_cannot_silently_switch_to_disk(three: list[NodeProcess]) -> None:
    node = three[2]
    node.stop()
    del node.settings["SPRAWL_STORAGE_DISK_ENABLED"]
    node.spawn()
    assert node.wait(30) == 1
    assert "last ran without a disk tier" in node.log.read_text()
