"""Discovery, bootstrap and join rejection."""

import shutil
import signal
import socket
from contextlib import suppress
from dataclasses import replace

import httpx
import pytest

from sprawl.cluster.alone import is_alone
from sprawl.common.model import first_start
from sprawl.node.data.directory import open_directory
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.cluster import DISKLESS, Nodes
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.polling import until


def together(made: list[NodeProcess]) -> list[NodeProcess]:
    """Start all nodes concurrently and wait until they are ready."""
    for node in made:
        node.spawn()
    for node in made:
        until(node.is_ready)
    return made


def members(node: NodeProcess) -> list[str]:
    found: list[str] = ask(node, "/status")["cluster_members"]
    return found


def remove(node: NodeProcess, name: str) -> httpx.Response:
    """Ask a node to remove a member."""
    return httpx.post(f"{node.url}/v1/cluster/members/{name}:remove", timeout=60)


@pytest.mark.long
@pytest.mark.no_failover
def test_three_nodes_with_one_list_of_seeds_form_one_cluster(nodes: Nodes) -> None:
    names = ["n1", "n2", "n3"]
    made = [nodes.make(name) for name in names]
    seeds = ",".join(f"127.0.0.1:{node.bind_port}" for node in made)
    for node in made:
        node.settings["SPRAWL_CLUSTER_SEEDS"] = seeds
    together(made)
    for number, node in enumerate(made):
        until(lambda node=node: members(node) == names)
        store(node, "t", str(number))
    for node in made:
        assert payloads(node, "t") == ["0", "1", "2"]
    assert len({ask(node, "/v1/cluster")["cluster_id"] for node in made}) == 1


@pytest.mark.long
@pytest.mark.no_failover
def test_nodes_that_list_only_each_other_as_seeds_form_one_cluster(nodes: Nodes) -> None:
    made = [nodes.make(name) for name in ("n1", "n2", "n3")]
    for node in made:
        others = [other.bind_port for other in made if other is not node]
        node.settings["SPRAWL_CLUSTER_SEEDS"] = ",".join(f"localhost:{port}" for port in others)
    together(made)
    until(lambda: {tuple(sorted(members(node))) for node in made} == {("n1", "n2", "n3")})


@pytest.mark.long
@pytest.mark.no_failover
def test_a_node_responds_while_waiting_for_its_seed(nodes: Nodes) -> None:
    first = nodes.make("one")
    second = nodes.make("two", first)
    second.start("/health")
    rejected = publish(second, "t", "x")
    assert (rejected.status_code, rejected.json()["code"]) == (503, "no_leader")
    assert "retry-after" in rejected.headers
    first.start()
    until(second.is_ready)
    assert publish(second, "t", "x").status_code == 201
    assert members(first) == ["one", "two"]


@pytest.mark.long
def test_an_interrupted_bootstrap_completes_on_restart(
    nodes: Nodes,
) -> None:
    first = nodes.start("one")
    store(first, "t", "0")
    first.kill()
    # Simulate a crash at this point, before any cluster state is written.
    (first.directory / "raft").mkdir()
    first.start()
    second = nodes.start("two", first)
    for _ in range(2):
        first.kill()
        first.start()
        until(lambda: payloads(second, "t") == ["0"])


@pytest.mark.long
def test_an_empty_standalone_node_joins(nodes: Nodes) -> None:
    first = nodes.start("one")
    second = nodes.start("two")
    own = ask(second, "/v1/cluster")["cluster_id"]
    assert second.stop() == 0
    second.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{first.bind_port}"
    second.start()
    assert members(second) == ["one", "two"]
    assert ask(second, "/v1/cluster")["cluster_id"] != own
    # It stays in that cluster even if its seeds change.
    assert second.stop() == 0
    del second.settings["SPRAWL_CLUSTER_SEEDS"]
    second.start()
    assert members(second) == ["one", "two"]


def test_a_node_with_messages_does_not_discard_them_to_join(nodes: Nodes) -> None:
    first, second = nodes.start("one"), nodes.start("two")
    store(second, "mine", "x")
    second.kill()
    second.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{first.bind_port}"
    with pytest.raises(StartFailed) as rejected:
        second.start()
    assert rejected.value.status == 1
    *_, line = rejected.value.text.splitlines()
    assert line.startswith("this node holds 1 message in 1 topic and would lose them")
    assert "start it without seeds" in line and "settings files" in line
    del second.settings["SPRAWL_CLUSTER_SEEDS"]
    second.start()
    assert payloads(second, "mine") == ["x"]
    assert members(first) == ["one"]


@pytest.mark.long
def test_a_secret_mismatch_names_the_setting(nodes: Nodes) -> None:
    first = nodes.start("one", SPRAWL_CLUSTER_SECRET="right" * 4)
    second = nodes.make("two", first, SPRAWL_CLUSTER_SECRET="wrong")
    second.start("/health")
    line = "SPRAWL_CLUSTER_SECRET must be the same on every node"
    for node in (first, second):
        until(lambda node=node: line in node.log.read_text())
        assert "right" not in node.log.read_text().replace("copyright", "")
    assert members(first) == ["one"]
    second.kill()
    second.settings["SPRAWL_CLUSTER_SECRET"] = "right" * 4
    second.start()
    assert members(first) == ["one", "two"]


@pytest.mark.long
def test_the_id_of_a_live_node_cannot_be_reused(nodes: Nodes) -> None:
    first = nodes.start("one")
    second = nodes.start("two", first, **DISKLESS)
    until(lambda: all(m["liveness"] == "alive" for m in ask(first, "/v1/cluster")["members"]))
    other = nodes.make("other", first, SPRAWL_NODE_ID="two", **DISKLESS)
    other.start("/health")
    until(lambda: "another node with the id two is running" in other.log.read_text())
    store(second, "t", "0")
    second.kill()
    until(other.is_ready)
    assert payloads(other, "t") == ["0"]
    assert members(first) == ["one", "two"]


@pytest.mark.long
def test_a_node_with_the_id_of_its_seed_does_not_bootstrap(nodes: Nodes) -> None:
    first = nodes.start("one")
    twin = nodes.make("twin", first, SPRAWL_NODE_ID="one")
    twin.spawn()
    until(lambda: "each needs its own -nodeId" in twin.log.read_text())
    assert not twin.is_ready()
    assert publish(twin, "t", "lost").status_code == 503


def stops(node: NodeProcess) -> list[str]:
    """Return the log lines that explain why the node exited."""
    return [line for line in node.log.read_text().splitlines() if " stopping: " in line]


@pytest.mark.long
@pytest.mark.parametrize("apart_ms", [0, 1])
def test_only_one_of_two_concurrent_joins_with_the_same_id_survives(
    nodes: Nodes, apart_ms: int
) -> None:
    first = nodes.start("one")
    twins = [nodes.make(name, first, SPRAWL_NODE_ID="two") for name in ("left", "right")]
    for node, made_ms in zip(twins, (1_000, 1_000 + apart_ms), strict=True):
        with open_directory(str(node.directory), node.bind_port, "two", "0", str) as made:
            number = first_start(made_ms * 1_000_000)
            made.identity = replace(made.identity, boot_counter=number, told_starts=(number,))
            made.record_clean_stop()
    # This admits both nodes before either appears in gossip.
    first.signal(signal.SIGSTOP)
    for node in twins:
        node.start("/health")
    first.signal(signal.SIGCONT)
    until(lambda: any("another node with the" in node.log.read_text() for node in twins))

    def takes(node: NodeProcess) -> bool:
        try:
            return publish(node, "t", "0").status_code == 201
        except httpx.TransportError:
            return False

    # Either the first node to be admitted has exited, or the second is waiting.
    until(lambda: [takes(node) for node in twins].count(True) == 1)
    for node in twins:
        assert all("another node with the" in line for line in stops(node)), stops(node)


@pytest.mark.long
def test_a_wiped_node_does_not_bootstrap_a_second_cluster(nodes: Nodes) -> None:
    """The first node is the only seed of every node, including itself."""
    ports = nodes.make("one")
    seeds = {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{ports.bind_port}"}
    ports.settings.update(seeds)
    three = [ports, nodes.make("two", **seeds), nodes.make("three", **seeds)]
    for node in three:
        node.spawn()
    until(lambda: all(node.is_ready() for node in three))
    until(lambda: [m["voter"] for m in ask(three[1], "/v1/cluster")["members"]] == [True] * 3)
    until(lambda: publish(three[0], "t", "a").headers.get("Sprawl-Durability") == "quorum-disk")
    three[0].kill()
    shutil.rmtree(three[0].directory)
    three[0].spawn()
    until(lambda: "started without its data" in three[0].log.read_text())
    assert not three[0].is_ready()
    assert publish(three[0], "t", "lost").status_code == 503
    until(lambda: remove(three[1], "one").status_code == 200)
    until(three[0].is_ready)
    assert "a" in payloads(three[0], "t")


@pytest.mark.long
def test_a_wiped_seed_is_also_rejected_at_a_new_address(nodes: Nodes) -> None:
    """Like a rescheduled pod: the old address is dead and the seed name resolves to a new one."""
    first = nodes.make("one", SPRAWL_ADVERTISE_ADDR="127.0.0.2")
    first.bind_address = "0.0.0.0"
    first.start()
    others = [nodes.start(name, first) for name in ("two", "three")]
    until(lambda: [m["voter"] for m in ask(others[0], "/v1/cluster")["members"]] == [True] * 3)
    first.kill()
    shutil.rmtree(first.directory)
    first.bind_address = first.settings["SPRAWL_ADVERTISE_ADDR"] = "127.0.0.1"
    first.settings["SPRAWL_CLUSTER_SEEDS"] = f"localhost:{first.bind_port}"
    first.spawn()
    until(lambda: "started without its data" in first.log.read_text() or first.is_ready())
    assert publish(first, "t", "lost").status_code == 503


def replace_first_node(nodes: Nodes, program: str) -> tuple[NodeProcess, list[NodeProcess]]:
    """Wipe and remove the node that bootstrapped a cluster of three, then spawn it to rejoin."""
    first = nodes.start("one")
    others = [nodes.start(name, first) for name in ("two", "three")]

    def have_all() -> bool:
        known = ask(others[0], "/v1/cluster")["members"]
        return [(m["replicas"], m["voter"]) for m in known] == [(4_096, True)] * 3

    until(have_all)
    first.kill()
    shutil.rmtree(first.directory)
    until(lambda: remove(others[0], "one").status_code == 200)
    first.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{others[0].bind_port}"
    first.program = program
    first.spawn()
    return first, others


@pytest.mark.long
def test_a_wiped_node_does_not_resume_its_former_leadership(nodes: Nodes) -> None:
    """The node replays Raft entries from when it was the only member and must not act on them."""
    first, others = replace_first_node(nodes, "slow-replay")
    taken: list[str] = []

    def has_taken() -> bool:
        with suppress(httpx.TransportError):
            if publish(first, "t", f"b{len(taken)}").status_code == 201:
                taken.append(f"b{len(taken)}")
        return len(taken) >= 100

    until(has_taken)
    assert not set(taken) - set(payloads(others[1], "t"))


@pytest.mark.long
def test_a_node_that_replays_its_former_bootstrap_is_not_stopped_by_a_caller(nodes: Nodes) -> None:
    first, others = replace_first_node(nodes, "held-replay")
    until((first.directory / "checked").exists)
    (first.directory / "held").unlink()
    until(lambda: stops(first) or first.is_ready())
    assert not stops(first)
    store(first, "t", "kept")
    assert payloads(others[1], "t") == ["kept"]


@pytest.mark.parametrize("has_seeds", [True, False])
@pytest.mark.long
def test_a_node_that_crashes_while_replaying_its_former_bootstrap_resumes(
    nodes: Nodes, has_seeds: bool
) -> None:
    first, others = replace_first_node(nodes, "held-replay")
    until((first.directory / "held").exists)
    first.kill()
    first.program = others[0].program
    if not has_seeds:
        del first.settings["SPRAWL_CLUSTER_SEEDS"]
    first.start()
    # With this marker, the next boot would accept publishes without its cluster.
    assert not is_alone(first.directory)
    assert first.log.read_text().count("Admitted to cluster") == 1
    store(first, "t", "kept")
    assert payloads(others[1], "t") == ["kept"]


@pytest.mark.parametrize("has_new_id", [False, True])
@pytest.mark.long
def test_a_wiped_standalone_node_exits_when_its_cluster_connects(
    nodes: Nodes, has_new_id: bool
) -> None:
    first = nodes.start("one")
    second = nodes.start("two", first)
    first.kill()
    shutil.rmtree(first.directory)
    if has_new_id:
        # Equivalent to configuring no seeds.
        first.settings["SPRAWL_NODE_ID"] = "new"
    # A supervisor would restart it.
    for starts in (1, 2):
        first.spawn()
        assert first.wait(60) == 1
        output = first.log.read_text()
        assert output.count(f"-seeds=127.0.0.1:{second.bind_port}") == starts
        assert "cluster remove one" in output


@pytest.mark.long
def test_only_a_standalone_node_can_be_renamed(nodes: Nodes) -> None:
    first = nodes.start("one")
    store(first, "t", "kept")
    # An incoming peer connection triggers the bootstrap.
    with socket.create_connection(("127.0.0.1", first.bind_port)):
        until((first.directory / "raft/alone").exists)
    first.stop()
    first.settings["SPRAWL_NODE_ID"] = "other"
    first.start()
    second = nodes.start("two", first)
    assert payloads(second, "t") == ["kept"]
    second.stop()
    second.settings["SPRAWL_NODE_ID"] = "three"
    second.spawn()
    assert second.wait(60) == 1
    assert "start it with -nodeId=two" in second.log.read_text()
