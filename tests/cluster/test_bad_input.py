"""Nodes report misconfiguration and invalid peer input, and the cluster stays available."""

import shutil
import socket
from pathlib import Path
from random import Random

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

NOWHERE = "nowhere.invalid"
# Fails to resolve even without a DNS server.
BRIEFLY = {"RES_OPTIONS": "timeout:1 attempts:1"}


def members(node: NodeProcess) -> list[str]:
    found: list[str] = ask(node, "/status")["cluster_members"]
    return found


def is_logged(node: NodeProcess, *texts: str) -> bool:
    """Return True if one log line contains all the fragments."""
    return any(all(text in line for text in texts) for line in node.log.read_text().splitlines())


def why_not_ready(node: NodeProcess) -> str:
    response = httpx.get(f"{node.url}/ready", timeout=60)
    assert response.status_code == 503
    return response.text


@pytest.mark.long
def test_unreachable_seeds_are_logged_and_retried(nodes: Nodes) -> None:
    first = nodes.make("one")
    seeds = (f"{NOWHERE}:7946", f"127.0.0.1:{first.bind_port}")
    second = nodes.make("two", SPRAWL_CLUSTER_SEEDS=",".join(seeds), **BRIEFLY)
    second.program = "lonely"
    second.start("/health")
    # Matches the legacy log line except for the number.
    until(lambda: is_logged(second, "Warning: No other nodes discovered after 1 seconds"))
    for seed in seeds:
        until(lambda seed=seed: f"seed {seed}: " in why_not_ready(second))
        until(lambda seed=seed: is_logged(second, f"Seed {seed} has no cluster for this node yet"))
    first.start()
    until(second.is_ready)
    assert members(first) == ["one", "two"]


def test_an_invalid_advertised_address_is_rejected(nodes: Nodes) -> None:
    first = nodes.start("one")
    second = nodes.make("two", first, SPRAWL_ADVERTISE_ADDR="two..dots")
    with pytest.raises(StartFailed) as rejected:
        second.start()
    assert rejected.value.status == 1
    *_, line = rejected.value.text.splitlines()
    assert line.startswith("-advertiseAddr=two..dots has no address")
    assert members(first) == ["one"]


def test_incompatible_protocol_versions_are_reported(nodes: Nodes) -> None:
    first = nodes.start("one")
    second = nodes.make("two", first)
    second.program = "later"
    second.start("/health")
    line = "the two nodes have no version of the link protocol in common"
    until(lambda: line in why_not_ready(second))
    for node in (first, second):
        until(lambda node=node: is_logged(node, line))
    assert members(first) == ["one"]
    store(first, "t", "0")


@pytest.mark.long
def test_a_member_given_the_seeds_of_another_cluster_stays_in_its_own(nodes: Nodes) -> None:
    first, other = nodes.start("one"), nodes.make("other")
    # A node that is its own seed bootstraps a cluster that others can join.
    other.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{other.bind_port}"
    other.start()
    second = nodes.start("two", first)
    assert second.stop() == 0
    second.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{other.bind_port}"
    second.start()
    until(lambda: is_logged(second, f"127.0.0.1:{other.bind_port}", "another cluster"))
    until(lambda: is_logged(other, f"127.0.0.1:{second.bind_port}", "another cluster"))
    assert members(second) == members(first) == ["one", "two"]
    assert members(other) == ["other"]
    assert other.stop() == 0


@pytest.mark.long
def test_a_member_restarted_with_the_wrong_secret_reports_it(nodes: Nodes) -> None:
    first = nodes.start("one", SPRAWL_CLUSTER_SECRET="right" * 4)
    second, third = (
        nodes.start(n, first, SPRAWL_CLUSTER_SECRET="right" * 4) for n in ("two", "three")
    )
    until(lambda: cluster_views(first, second, third) == ALL_WELL)
    assert third.stop() == 0
    third.settings["SPRAWL_CLUSTER_SECRET"] = "wrong"
    third.start("/health")
    line = "no link to node one: the two nodes have different cluster secrets"
    until(lambda: line in why_not_ready(third))
    store(second, "t", "0")
    third.kill()
    third.settings["SPRAWL_CLUSTER_SECRET"] = "right" * 4
    third.start()
    assert payloads(third, "t") == ["0"]


def cluster_views(*nodes: NodeProcess) -> list[list[tuple[str, str, int, bool]]]:
    """Return each node's view of every member's liveness, slot count and voter status."""
    return [
        [
            (m["node_id"], m["liveness"], m["replicas"], m["voter"])
            for m in ask(node, "/v1/cluster")["members"]
        ]
        for node in nodes
    ]


ALL_WELL = [[(name, "alive", 4_096, True) for name in ("one", "three", "two")]] * 3


@pytest.mark.long
def test_a_clone_of_a_running_node_exits_with_an_error(nodes: Nodes, tmp_path: Path) -> None:
    first = nodes.start("one")
    trio = first, nodes.start("two", first), nodes.start("three", first)
    until(lambda: cluster_views(*trio) == ALL_WELL)
    until_settled(trio)
    shutil.copytree(first.directory, tmp_path / "copy")
    settings = {"SPRAWL_NODE_ID": "one", "SPRAWL_ADVERTISE_ADDR": "127.0.0.2"}
    # With a different port it would be a separate node.
    copy = NodeProcess(
        tmp_path / "copy",
        tmp_path / "copy.log",
        settings,
        address="127.0.0.2",
        bind_port=first.bind_port,
    )
    nodes.all.append(copy)
    copy.start("/health")
    line = f"another node with the id one is running at 127.0.0.1:{first.bind_port}"
    until(lambda: line in why_not_ready(copy))
    published = 0
    while copy.is_running():
        assert cluster_views(*trio) == ALL_WELL
        assert publish(trio[published % 3], "t", str(published)).status_code == 201
        published += 1
    assert copy.wait(0) == 1
    assert is_logged(copy, "stopping", line)
    assert any(is_logged(node, "it is node one at 127.0.0.2:") for node in trio)
    assert payloads(first, "t") == [str(number) for number in range(published)]


def noise(rng: Random) -> bytes:
    """Generate random bytes, sometimes with a valid peer protocol prefix."""
    begin = rng.choice(
        [
            b"",
            b"SPRL\x01\x00",
            b"SPRL\x03\x00\x20\x00",
            b"SG\x01\x00",
            b"\x16\x03\x01",
            b"GET / HTTP/1.1",
        ]
    )
    return begin + rng.randbytes(rng.randrange(1, 1_300))


@pytest.mark.long
def test_garbage_on_the_cluster_ports_is_harmless(nodes: Nodes) -> None:
    first = nodes.start("one")
    second = nodes.start("two", first)
    rng = Random(6)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for _ in range(200):
            for node in (first, second):
                address = ("127.0.0.1", node.bind_port)
                udp.sendto(noise(rng), address)
                with socket.create_connection(address, timeout=60) as tcp:
                    tcp.sendall(noise(rng))
    for number, node in enumerate((first, second)):
        store(node, "t", str(number))
    assert payloads(first, "t") == payloads(second, "t") == ["0", "1"]
    for node in (first, second):
        until(
            lambda node=node: all(
                member["liveness"] == "alive" for member in ask(node, "/v1/cluster")["members"]
            )
        )
        assert "Traceback" not in node.log.read_text()
        assert len(node.log.read_text().splitlines()) < 100
