"""A node started from a stale copy of its directory resyncs if the cluster can spare it."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import ANY

import httpx
import pytest

from tests.cluster.publisher import Publisher
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.api.cluster_status import starts
from tests.support.nodes.cluster import DISKLESS, Nodes, until_both_replicate
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

pytestmark = pytest.mark.timeout(180)


def three_of(nodes: Nodes, **settings: str) -> list[NodeProcess]:
    """Start three nodes that each replicate every slot. The first has no seeds."""
    first = nodes.start("one", **settings)
    made = [first, nodes.start("two", first, **settings), nodes.start("three", first, **settings)]
    until_all_replicate(made)
    until(lambda: publish(first, "t", "before").is_success)
    return made


def until_all_replicate(made: list[NodeProcess]) -> None:
    """Wait until every node reports that all are voters and replicate every slot."""

    def is_so(node: NodeProcess) -> bool:
        if not node.is_ready():
            return False
        try:
            members = ask(node, "/v1/cluster")["members"]
        except httpx.TransportError:
            # The node is restarting itself.
            return False
        return [(m["replicas"], m["voter"]) for m in members] == [(4_096, True)] * len(made)

    until(lambda: all(map(is_so, made)))


def copy_of(node: NodeProcess, witness: NodeProcess) -> Path:
    """Copy the node's directory and restart the node, which makes the copy stale."""
    copy = node.directory.with_suffix(".copy")
    before = starts(node)[node.node_id]
    node.stop()
    shutil.copytree(node.directory, copy)
    node.start()
    until(lambda: starts(witness)[node.node_id] > before)
    return copy


def put_back(node: NodeProcess, copy: Path) -> Path:
    """Kill the node, install the copy and return the new path of the replaced directory."""
    node.kill()
    last = node.directory.rename(node.directory.with_suffix(".last"))
    copy.rename(node.directory)
    return last


def until_rejoined(made: list[NodeProcess], node: NodeProcess) -> None:
    """Wait until the node is a replica again, with a new directory."""

    def is_new() -> bool:
        assert node.is_running(), node.log.read_text()
        is_aside = (node.directory / "old.1").exists()
        return is_aside and "resync" not in (node.directory / "node.json").read_text()

    until(is_new)
    until_all_replicate(made)


def why_not_ready(node: NodeProcess) -> str:
    assert node.is_running(), node.log.read_text()
    try:
        return httpx.get(f"{node.url}/ready", timeout=60).text
    except httpx.TransportError:
        return ""


@pytest.mark.parametrize("kind", ["disk", "memory", "cloud"])
@pytest.mark.long
def test_a_stale_disk_is_archived_and_the_node_resyncs(
    nodes: Nodes, tmp_path: Path, kind: str
) -> None:
    cloud = {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ENDPOINT": f"file://{tmp_path}/objects"}
    made = three_of(nodes, **{"disk": {}, "memory": DISKLESS, "cloud": cloud}[kind])
    one, two, three = made
    copy = copy_of(one, two)
    published, is_over = Publisher(), threading.Event()

    def go_on() -> None:
        while not is_over.is_set():
            published.publish(two)

    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(go_on)
        try:
            until(lambda: len(published.sent) > 20)
            put_back(one, copy)
            one.spawn()
            until_rejoined(made, one)
        finally:
            is_over.set()
        publishing.result()
    aside = one.directory / "old.1"
    log = "memory" if kind == "memory" else "log"
    assert {path.name for path in aside.iterdir()} == {"node.json", "raft", log}
    assert f"the old log and journal are in {aside}" in one.log.read_text()
    # From here on every ack needs this node.
    two.kill()
    published.publish(three)
    for node in (one, three):
        assert payloads(node, "t") == published.sent


@pytest.mark.parametrize("comes", ["the right disk", "the third node"])
@pytest.mark.long
def test_a_stale_node_does_not_vote_while_the_only_complete_replica_is_offline(
    nodes: Nodes, comes: str
) -> None:
    made = three_of(nodes)
    one, two, three = made
    copy, published = copy_of(three, two), Publisher()
    published.publish(three)
    # The other nodes now rely on this node's disk, and then fail.
    two.kill()
    for _ in range(5):
        published.publish(one)
    last = put_back(three, copy)
    one.kill()
    two.spawn()
    terms = two.log.read_text().count("Became leader")
    for _ in range(3):
        three.kill()
        three.spawn()
        until(lambda: "the cluster has no leader; missing: node one" in why_not_ready(three))
        assert "is an old copy: start 2 of this node used another directory" in why_not_ready(three)
    assert two.log.read_text().count("Became leader") == terms
    assert not list(three.directory.glob("old.*"))
    if comes == "the right disk":
        assert three.stop() == 0
        shutil.rmtree(three.directory)
        last.rename(three.directory)
        three.start()
    else:
        one.spawn()
        until_rejoined(made, three)
    until(two.is_ready)
    for node in (two, three):
        until(lambda: payloads(node, "t") == published.sent)  # noqa: B023 # it has run before the next


@pytest.mark.long
def test_a_waiting_clone_exits_when_the_node_returns_with_its_current_disk(
    nodes: Nodes, tmp_path: Path
) -> None:
    made = three_of(nodes)
    one, two, three = made
    settings = {"SPRAWL_NODE_ID": "three", "SPRAWL_ADVERTISE_ADDR": "127.0.0.2"}
    copy = NodeProcess(
        copy_of(three, two),
        tmp_path / "copy.log",
        settings,
        address="127.0.0.2",
        bind_port=three.bind_port,
    )
    nodes.all.append(copy)
    one.kill()
    three.kill()
    copy.spawn()
    until(lambda: "is an old copy" in why_not_ready(copy))
    three.start()
    assert copy.wait(60) == 1
    assert "another node with the id three is running" in copy.log.read_text()
    assert not list(copy.directory.glob("old.*"))
    assert Publisher().publish(three)


@pytest.mark.long
def test_a_pair_rejects_a_stale_disk_and_still_accepts_the_current_one(nodes: Nodes) -> None:
    one = nodes.start("one")
    two = nodes.start("two", one)
    until_both_replicate((one, two))
    copy = copy_of(two, one)
    until_both_replicate((one, two))
    store(one, "t", "0")
    last = put_back(two, copy)
    for _ in range(2):
        two.spawn()
        assert two.wait(60) == 1
    assert "node one has no majority without it" in two.log.read_text()
    assert "sprawlctl cluster remove two --force" in two.log.read_text()
    assert not list(two.directory.glob("old.*"))
    shutil.rmtree(two.directory)
    last.rename(two.directory)
    two.start()
    assert payloads(two, "t") == ["0"]


@pytest.mark.long
def test_a_stale_node_of_a_pair_resyncs_if_it_had_released_its_assignments(nodes: Nodes) -> None:
    one = nodes.start("one")
    two = nodes.start("two", one)
    until_both_replicate((one, two))
    copy = copy_of(two, one)
    until_both_replicate((one, two))
    store(one, "t", "0")
    two.stop()
    put_back(two, copy)
    two.spawn()
    until_rejoined([one, two], two)
    one.stop()
    assert payloads(two, "t") == ["0"]


@pytest.mark.long
def test_a_disk_from_before_removal_is_stale(nodes: Nodes) -> None:
    made = three_of(nodes)
    one, two, three = made
    three.stop()
    before = three.directory.rename(three.directory.with_suffix(".before"))
    removed = httpx.post(f"{one.url}/v1/cluster/members/three:remove", timeout=60)
    assert removed.json() == {
        "node_id": "three",
        "status": "removed",
        "dry_run": False,
        "effects": ANY,
    }
    three.start()
    until_all_replicate(made)
    published = Publisher()
    published.publish(one)
    put_back(three, before)
    three.spawn()
    until_rejoined(made, three)
    assert "is an old copy: start 1 of this node used another directory" in three.log.read_text()
    one.kill()
    published.publish(two)
    assert payloads(three, "t") == published.sent
