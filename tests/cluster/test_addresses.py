"""Automatic detection of the address that a node advertises to its peers."""

from pathlib import Path

import pytest

from tests.support.api.calls import ask, payloads, store
from tests.support.nodes.cluster import DISKLESS, Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.system.namespaces import Network

SECRET = {"SPRAWL_CLUSTER_SECRET": "of the tests of addresses"}


def advertised_address(node: NodeProcess) -> str:
    reported: str = ask(node, "/status")["address"]
    return reported


@pytest.mark.long
@pytest.mark.needs("namespaces")
def test_hosts_without_a_default_route_form_a_cluster(nodes: Nodes, tmp_path: Path) -> None:
    with Network(2) as network:
        for name, space in zip(("one", "two"), network.spaces, strict=True):
            seeds = ",".join(f"{node.address}:{node.bind_port}" for node in nodes.all)
            settings = {"SPRAWL_NODE_ID": name, "SPRAWL_CLUSTER_SEEDS": seeds, **SECRET}
            log = tmp_path / f"{name}.log"
            node = NodeProcess(tmp_path / name, log, settings, address=space.address)
            node.bind_address, node.run_by = "0.0.0.0", space.command
            nodes.all.append(node)
            node.start()
            assert advertised_address(node) == space.address
        assert ask(nodes.all[0], "/status")["cluster_members"] == ["one", "two"]


@pytest.mark.long
@pytest.mark.needs("namespaces")
def test_without_a_secret_only_local_addresses_are_admitted(nodes: Nodes, tmp_path: Path) -> None:
    with Network(2) as network:
        here, there = network.spaces
        for name, space in (("one", here), ("two", here), ("far", there)):
            seeds = "".join(f"{node.address}:{node.bind_port}" for node in nodes.all[:1])
            settings = {"SPRAWL_NODE_ID": name, "SPRAWL_CLUSTER_SEEDS": seeds}
            log = tmp_path / f"{name}.log"
            node = NodeProcess(tmp_path / name, log, settings, address=space.address)
            node.run_by = space.command
            nodes.all.append(node)
            node.start("/ready" if space is here else "/health")
        first, _, far = nodes.all
        until(lambda: "set SPRAWL_CLUSTER_SECRET" in far.log.read_text())
        assert ask(first, "/status")["cluster_members"] == ["one", "two"]


@pytest.mark.long
def test_members_rejoin_with_their_disks_at_new_addresses(nodes: Nodes) -> None:
    """Reschedule one node, then all, like pods. Only the seed can be resolved by name."""
    first = nodes.make("one")
    made = [first, *(nodes.make(name, first) for name in ("two", "three"))]
    for node in made:
        node.bind_address, node.settings["SPRAWL_ADVERTISE_ADDR"] = "127.0.0.1", "127.0.0.1"
        node.start()
    until_all_vote(made)
    sent = []
    for address, moved in (("127.0.0.2", made[2:]), ("127.0.0.3", made)):
        for node in moved:
            node.kill()
        for node in moved:
            node.bind_address = node.settings["SPRAWL_ADVERTISE_ADDR"] = address
            node.settings["SPRAWL_CLUSTER_SEEDS"] = f"{first.bind_address}:{first.bind_port}"
            node.spawn()
        for node in made:
            until(node.is_ready)
            sent.append(f"{node.name} at {address}")
            store(node, "t", sent[-1])
    assert [payloads(node, "t") for node in made] == [sent] * 3


@pytest.mark.long
@pytest.mark.no_failover
def test_ipv6_listeners_advertise_an_ipv6_address(nodes: Nodes) -> None:
    first, second = nodes.make("one", **SECRET), nodes.make("two", **SECRET)
    second.settings["SPRAWL_CLUSTER_SEEDS"] = f"[::1]:{first.bind_port}"
    for node in (first, second):
        node.bind_address = "::"
        node.start()
        assert ":" in advertised_address(node)
    until(lambda: ask(first, "/status")["cluster_members"] == ["one", "two"])


@pytest.mark.long
@pytest.mark.needs("small-mount")
def test_an_unresolvable_name_does_not_crash_a_node(nodes: Nodes, tmp_path: Path) -> None:
    (hosts := tmp_path / "hosts").write_text("127.0.0.1 one.invalid")
    first = nodes.make("one", SPRAWL_ADVERTISE_ADDR="one.invalid", **DISKLESS)
    with_hosts = f'mount --bind {hosts} /etc/hosts && exec "$@"'
    first.run_by = ["unshare", "--mount", "sh", "-c", with_hosts, "sh"]
    first.start()
    hosts.write_text("")
    nodes.start("two", first, **DISKLESS)
    assert ask(first, "/status")["cluster_members"] == ["one", "two"]
    assert advertised_address(first) == "127.0.0.1"
    # The diskless node now needs a log, so it resolves the name again.
    assert "starting again" in first.log.read_text()
