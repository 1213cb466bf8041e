"""Runs ``deploy/compose.yaml`` with one process and address per container."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.compose import Compose
from tests.support.kafka.wire import Wire
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.ports import free_ports

ROOT = Path(__file__).resolve().parents[2]
COMPOSE = Compose(ROOT / "deploy/compose.yaml")
ADDRESSES = {"sprawl1": "127.0.0.11", "sprawl2": "127.0.0.12", "sprawl3": "127.0.0.13"}


class Container(NodeProcess):
    """A Compose service, configured only by its environment variables."""

    def __init__(self, address: str, folder: Path, environment: Mapping[str, str]) -> None:
        super().__init__(folder, folder.with_suffix(".log"), environment)
        self._address = address

    @property
    def url(self) -> str:
        return f"http://{self._address}:{self.settings['SPRAWL_HTTP_PORT']}"

    def spawn(self) -> subprocess.Popen[bytes]:
        assert not self.is_running()
        own = {"SPRAWL_BIND_ADDR": self._address, "SPRAWL_HTTP_ADDR": self._address}
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("SPRAWL_", "MINIO_"))}
        with self.log.open("ab") as stderr:
            self._process = process = subprocess.Popen(
                [sys.executable, "-m", "sprawl.cli.node"],
                cwd=ROOT,
                env=kept | self.settings | own,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
            )
        return process


def make_secret(folder: Path) -> str:
    """Run the service that generates the secret and return the result."""
    (program,) = COMPOSE.services["secret"]["command"]
    program = program.replace("/secret", str(folder))
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
    return (folder / "cluster").read_text()


@pytest.fixture
def containers(tmp_path: Path) -> Iterator[list[Container]]:
    """Create all nodes without starting them, using the same free ports on each address."""
    http, bind, health, kafka, docker = map(str, free_ports(5))
    (tmp_path / "secret").mkdir()
    assert make_secret(tmp_path / "secret") == make_secret(tmp_path / "secret")
    made = []
    for service, address in ADDRESSES.items():
        here = {"8080": http, "7946": bind, "/secret": str(tmp_path / "secret")}
        here |= {"/data": str(tmp_path / service)}
        here |= {":9092": f":{docker}"}
        here |= {f"{name}:": f"{place}:" for name, place in ADDRESSES.items()}
        environment = COMPOSE.environment(service) | {"SPRAWL_HEALTH_PORT": health}
        for there, found in here.items():
            environment = {k: v.replace(there, found) for k, v in environment.items()}
        environment["SPRAWL_KAFKA_PORT"] = kafka
        made.append(Container(address, tmp_path / service, environment))
    yield made
    for node in made:
        node.close()


@pytest.mark.long
def test_compose_nodes_replicate_every_message(containers: list[Container]) -> None:
    for node in containers:
        node.spawn()
    for node in containers:
        until(node.is_ready)
    store(containers[1], "t", "hello")
    assert payloads(containers[2], "t") == ["hello"]
    names = ["node1", "node2", "node3"]

    def holders(node: Container) -> list[str]:
        return sorted(ask(node, "/v1/slots")["slots"][0]["replicas"])

    for node in containers:
        until(lambda node=node: holders(node) == names)

    def is_held_by_all() -> bool:
        receipt = publish(containers[0], "t", "again")
        return receipt.headers.get("Sprawl-Durability") == "quorum-disk"

    until(is_held_by_all)


@pytest.mark.long
def test_kafka_clients_get_the_addresses_of_their_network(containers: list[Container]) -> None:
    def brokers(port: int) -> set[str]:
        with Wire(port, ADDRESSES["sprawl1"]) as wire:
            return {f"{one.host}:{one.port}" for one in wire.metadata().brokers}

    for node in containers:
        node.spawn()
    for node in containers:
        until(node.is_ready)
    settings = containers[0].settings
    docker = int(settings["SPRAWL_KAFKA_LISTENERS"].rpartition(":")[2])
    until(lambda: brokers(docker) == {f"{host}:{docker}" for host in ADDRESSES.values()})
    target = ":" + COMPOSE.environment("sprawl1")["SPRAWL_KAFKA_PORT"]
    published = {COMPOSE.services[name]["ports"][-1].removesuffix(target) for name in ADDRESSES}
    until(lambda: brokers(int(settings["SPRAWL_KAFKA_PORT"])) == published)


def lose_the_first(containers: list[Container]) -> None:
    """Form a cluster whose only seed is the first node, then wipe and remove that node."""
    first, second, _ = containers
    for node in containers:
        node.settings["SPRAWL_CLUSTER_SEEDS"] = node.settings["SPRAWL_CLUSTER_SEEDS"].split(",")[0]
        del node.settings["SPRAWL_BOOTSTRAP_EXPECT"]
        node.spawn()
    for node in containers:
        until(node.is_ready)
    until(lambda: [m["voter"] for m in ask(second, "/v1/cluster")["members"]] == [True] * 3)
    until(lambda: publish(first, "t", "kept").headers.get("Sprawl-Durability") == "quorum-disk")
    first.kill()
    shutil.rmtree(first.directory)
    url = f"{second.url}/v1/cluster/members/node1:remove"
    until(lambda: httpx.post(url, timeout=60).status_code == 200)
    for node in containers[1:]:
        until(lambda node=node: "node1" not in ask(node, "/status")["cluster_members"])


@pytest.mark.long
def test_the_seed_rejoins_after_volume_loss_and_removal(
    containers: list[Container],
) -> None:
    lose_the_first(containers)
    first, *others = containers
    # The nodes remember their seed even after restarting without it.
    for node in others:
        node.kill()
        node.spawn()
    for node in others:
        until(node.is_ready)
    first.spawn()
    until(first.is_ready)
    assert len({ask(node, "/v1/cluster")["cluster_id"] for node in containers}) == 1
    assert "kept" in payloads(first, "t")


@pytest.mark.parametrize("has_taken", [False, True])
@pytest.mark.long
def test_a_second_cluster_bootstrapped_by_the_seed_exits_when_discovered(
    containers: list[Container], has_taken: bool
) -> None:
    def signal_others(number: signal.Signals) -> None:
        for node in containers[1:]:
            node.signal(number)

    lose_the_first(containers)
    first = containers[0]
    signal_others(signal.SIGSTOP)
    first.spawn()
    until(first.is_ready)
    if has_taken:
        assert publish(first, "t", "apart").status_code == 201
    signal_others(signal.SIGCONT)
    assert first.wait(60) == 1
    assert "has bootstrapped a second cluster" in first.log.read_text()

    # It does not resume that cluster, even if no peer contacts it.
    signal_others(signal.SIGSTOP)
    first.spawn()
    until(lambda: first.is_ready() or "did not respond" in first.log.read_text())
    assert publish(first, "t", "lost").status_code == 503
    signal_others(signal.SIGCONT)
    if has_taken:
        assert first.wait(60) == 1
        assert "holds 1 message in 1 topic" in first.log.read_text().splitlines()[-1]
    else:
        until(first.is_ready)
        assert "kept" in payloads(first, "t")
