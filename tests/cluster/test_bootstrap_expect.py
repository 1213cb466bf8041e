"""A new cluster waits for its expected nodes, and ``doctor`` compares their settings."""

import httpx
import pytest

from sprawl.cli.ctl.app import main
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.polling import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.long, pytest.mark.no_failover]


def make_cluster(nodes, count, seeds_count):
    made = [nodes.make(f"n{at}", SPRAWL_BOOTSTRAP_EXPECT=str(count)) for at in range(count)]
    made.sort(key=lambda node: str(node.bind_port))
    seeds = ",".join(f"127.0.0.1:{node.bind_port}" for node in made[:seeds_count])
    for node in made:
        node.settings["SPRAWL_CLUSTER_SEEDS"] = seeds
    return made


def wait_for_reason(node, text):
    until(lambda: text in httpx.get(f"{node.url}/ready", timeout=60).text)


def first_receipt(node):
    return until(lambda: (sent := publish(node, "t", "first")).is_success and sent.json())


def test_writes_wait_for_the_expected_nodes_across_a_restart(nodes, capsys):
    *early, last = make_cluster(nodes, 4, seeds_count=3)
    for node in early:
        node.start("/status")
    wait_for_reason(early[0], "3 of 4 storage nodes")
    early[0].kill()
    early[0].start("/status")
    for node in early:
        wait_for_reason(node, "3 of 4 storage nodes")
        assert publish(node, "t", "early").status_code == 503

    last.settings["SPRAWL_KAFKA_PORT"] = str(free_port())
    last.start()
    assert first_receipt(early[0])["durability"]["fsynced"] >= 2
    assert "early" not in payloads(last, "t")

    doctor = ["doctor", "-n", early[0].url]
    until(lambda: main([*doctor, "--ignore", "settings_differ"]) == 0, interval_s=1)
    assert main(doctor) == 1
    output = capsys.readouterr().out
    assert "-kafkaPort is" in output
    assert f"set on {last.node_id}" in output


def make_default_cluster(nodes):
    made = make_cluster(nodes, 3, seeds_count=3)
    for node in made:
        del node.settings["SPRAWL_BOOTSTRAP_EXPECT"]
    return made


def test_three_listed_nodes_acknowledge_nothing_with_one_copy(nodes):
    *early, last = made = make_default_cluster(nodes)
    for node in early:
        node.start("/status")
    wait_for_reason(early[0], "3 seeds must be running (-bootstrapExpect)")
    assert [publish(node, "t", "early").status_code for node in early] == [503, 503]
    last.start("/status")
    for node in made:
        assert first_receipt(node)["durability"]["fsynced"] >= 2


def test_a_new_cluster_rejects_a_short_secret_and_an_existing_one_starts(nodes):
    node = nodes.make("one", SPRAWL_CLUSTER_SECRET="test")
    own_seed = {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{node.bind_port}"}
    for count, seeds in enumerate(({}, {}, own_seed), 1):
        node.settings.update(seeds)
        node.spawn()
        assert node.wait(60) != 0
        assert node.log.read_text().count("at least 16 bytes, but this one has 4") == count
    del node.settings["SPRAWL_CLUSTER_SEEDS"]
    node.settings["SPRAWL_CLUSTER_SECRET"] = "s" * 32
    node.start()
    node.stop()
    node.settings["SPRAWL_CLUSTER_SECRET"] = "test"
    node.start()
    second = nodes.start("two", node, SPRAWL_CLUSTER_SECRET="test")
    assert "may be guessed" in second.log.read_text()


def test_the_restored_node_may_start_last(nodes, tmp_path):
    original, backup = nodes.start("original"), str(tmp_path / "backup")
    store(original, "t", "restored")
    assert main(["backup", "create", backup, "-n", original.url]) == 0
    original.kill()
    *empty, restored = make_cluster(nodes, 3, seeds_count=3)
    name = restored.settings["SPRAWL_NODE_ID"]
    options = [f"--path={restored.directory}", f"--bindPort={restored.bind_port}"]
    assert main(["backup", "restore", backup, "--take-over", *options, f"--node-id={name}"]) == 0
    for node in empty:
        node.start("/status")
    until(lambda: "3 seeds must be running" in empty[0].log.read_text())
    restored.start("/status")
    assert first_receipt(restored)["durability"]["fsynced"] >= 2
    until(empty[0].is_ready)
    assert payloads(empty[0], "t")[0] == "restored"


def test_a_formed_cluster_may_shrink_restart_and_grow(nodes):
    first, *others = made = make_cluster(nodes, 3, seeds_count=3)
    for node in made:
        node.start("/status")
    assert first_receipt(first)["durability"]["fsynced"] >= 2
    for node in others:
        until(node.is_ready)
    for node in others:
        url = f"{first.url}/v1/cluster/members/{node.node_id}:remove"
        until(lambda url=url: httpx.post(url, timeout=60).is_success, interval_s=1)
        node.wait(60)
    first.stop()
    first.start()
    added = nodes.start("added", first, SPRAWL_BOOTSTRAP_EXPECT="3")
    store(added, "t", "later")
    assert len(ask(added, "/v1/cluster")["members"]) == 2


def test_memory_nodes_form_a_cluster(nodes):
    made = make_cluster(nodes, 3, seeds_count=3)
    for node in made:
        node.settings["SPRAWL_STORAGE_TYPE"] = "memory"
        node.start("/status")
    first = until(lambda: (sent := publish(made[0], "t", "first")).is_success and sent)
    assert first.headers["Sprawl-Durability"] == "quorum"


def test_expecting_peers_requires_seeds(nodes):
    node = nodes.make("alone", SPRAWL_BOOTSTRAP_EXPECT="3")
    node.spawn()
    assert node.wait(60) == 2
    assert "-bootstrapExpect=3 needs -seeds" in node.log.read_text()
