"""Seeds and advertised addresses that are host names, resolved from a file to loopback."""

import json
import shutil

import httpx
import pytest

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.ports import free_port


def write_hosts(file, hosts):
    (new := file.with_suffix(".new")).write_text(json.dumps(hosts))
    new.rename(file)


@pytest.mark.long
def test_nodes_under_one_seed_name_form_one_cluster(nodes, tmp_path):
    port, addresses = free_port(), [f"127.0.0.{number}" for number in (21, 22, 23, 24)]

    def make(number):
        """Create a node whose resolver lists its own address first."""
        name, own = f"n{number}", addresses[number]
        hosts = tmp_path / f"{name}.json"
        listed = addresses[: max(3, number + 1)]
        write_hosts(hosts, {"all.test": sorted(listed, key=lambda address: address != own)})
        settings = {
            "SPRAWL_NODE_ID": name,
            "SPRAWL_CLUSTER_SEEDS": f"all.test:{port}",
            "SPRAWL_CLUSTER_SECRET": "s" * 32,
            "TEST_HOSTS": str(hosts),
        }
        log = tmp_path / f"{name}.log"
        node = NodeProcess(tmp_path / name, log, settings, "hosts-file", bind_port=port)
        node.bind_address = own
        nodes.all.append(node)
        return node

    made = [make(number) for number in range(4)]
    made[0].start("/health")
    until(lambda: "needs a node at every address" in httpx.get(f"{made[0].url}/ready").text)
    for node in made[1:3]:
        node.spawn()
    for node in made[:3]:
        until(node.is_ready)
    until_all_vote(made[:3])
    store(made[0], "t", "first")
    made[3].start()
    assert payloads(made[3], "t") == ["first"]
    assert len({ask(node, "/v1/cluster")["cluster_id"] for node in made}) == 1

    made[0].kill()
    shutil.rmtree(made[0].directory)
    made[0].spawn()
    until(lambda: "started without its data" in made[0].log.read_text())
    assert publish(made[0], "t", "lost").status_code == 503


@pytest.mark.long
def test_peers_follow_an_advertised_name_to_its_new_address(nodes, tmp_path):
    write_hosts(hosts := tmp_path / "hosts.json", {"two.test": ["127.0.0.1"]})
    secret = {"SPRAWL_CLUSTER_SECRET": "s" * 32}
    first = nodes.start("one", **secret)
    second = nodes.make(
        "two", first, SPRAWL_ADVERTISE_ADDR="two.test", TEST_HOSTS=str(hosts), **secret
    )
    second.program, second.bind_address = "hosts-file", "0.0.0.0"
    second.start()
    store(first, "t", "before")
    write_hosts(hosts, {"two.test": ["127.0.0.22"]})
    until(lambda: "127.0.0.22" in {one["address"] for one in ask(first, "/v1/cluster")["members"]})
    until(second.is_ready)
    store(second, "t", "after")
    assert payloads(first, "t") == ["before", "after"]
