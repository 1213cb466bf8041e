"""Nodes fetch slot snapshots without a restart, at a limited rate, and resume after a crash."""

import re

import httpx
import pytest

from tests.cluster.corruption import corrupt_message, flip_values
from tests.support.api.calls import ask, payloads, store
from tests.support.api.cluster_status import starts
from tests.support.nodes.cluster import until_both_replicate
from tests.support.nodes.sharded import partition_row, start_sharded, until_settled
from tests.support.polling import until

TOPICS = [f"t{number}" for number in range(30)]


def evict(node, topic):
    moved = httpx.post(f"{node.url}/store/tiers", json={"topic": topic, "tier": "disk"}, timeout=60)
    assert moved.status_code == 200, moved.text


def installed_bytes(node):
    return sum(map(int, re.findall(r"Installed a snapshot.*: (\d+) bytes", node.log.read_text())))


def progress(node):
    members = ask(node, "/v1/cluster?load=true")["members"]
    (load,) = (member["load"] for member in members if member["node_id"] == node.name)
    return load["snapshot_bytes"], load["snapshot_total_bytes"]


@pytest.mark.long
def test_throttled_transfer_resumes_after_a_kill(nodes):
    first = nodes.start("one")
    sent = [str(number) * 600_000 for number in range(10)]
    for payload in sent:
        store(first, "t", payload)
    evict(first, "t")
    second = nodes.start("two", first, SPRAWL_SNAPSHOT_RATE="1KiB")
    until(lambda: progress(second)[0])
    store(first, "t", "during")
    done, total = progress(second)
    assert 2 * done < 6_000_000 < total
    assert payloads(second, "t") == [*sent, "during"]
    second.kill()
    second.settings["SPRAWL_SNAPSHOT_RATE"] = "0"
    second.start()
    until_both_replicate((first, second))
    assert second.log.read_text().count("Fetching a snapshot") == 1
    assert first.stop() == 0
    assert payloads(second, "t") == [*sent, "during"]


@pytest.mark.long
def test_joining_nodes_fetch_only_their_share(nodes):
    first = nodes.make("n0")
    first.start()
    for topic in TOPICS:
        store(first, topic, topic.ljust(100_000), headers={"Idempotency-Key": topic})
    first.kill()
    first.start()
    others = [nodes.make(f"n{at}", first) for at in range(1, 5)]
    for node in others:
        node.spawn()
    until_settled([first, *others])
    assert [starts(first)[node.name] for node in others] == [1] * 4
    last = nodes.make("n5", first)
    last.spawn()
    until_settled([first, *others, last])
    share = sum("n5" in partition_row(last, topic)["replicas"] for topic in TOPICS)
    assert 0 < installed_bytes(last) // 100_000 == share < len(TOPICS)
    first.kill()
    for topic in TOPICS:
        assert payloads(last, topic) == [topic.ljust(100_000)]


@pytest.mark.long
def test_a_leader_repairs_a_corrupt_batch_without_a_snapshot(nodes):
    cluster = start_sharded(nodes, 3)
    for topic, payload in (("t", "here it is damaged"), ("intact", "kept")):
        store(cluster[0], topic, payload)
    (leader,) = (node for node in cluster if node.name == partition_row(node, "t")["leader"])
    evict(leader, "t")
    assert leader.stop() == 0
    corrupt_message(leader)
    leader.start()
    until_settled(cluster)
    # The first read detects the corruption.
    assert payloads(leader, "t") == ["here it is damaged"]
    assert "Repaired topic id" in leader.log.read_text()
    assert ask(leader, "/v1/tiers")["tiers"][1]["damaged_count"] == 0


@pytest.mark.long
def test_the_source_of_a_repair_cannot_be_removed(nodes):
    first = nodes.start("one")
    second = nodes.start("two", first, SPRAWL_SNAPSHOT_RATE="100KiB")
    until_both_replicate((first, second))
    store(first, "t", "here it is damaged".ljust(900_000))
    evict(first, "t")
    second.kill()
    flip_values(second, b"state", lambda key: key == b"time")
    second.start()
    until(lambda: "Fetching a snapshot" in second.log.read_text())
    assert httpx.post(f"{first.url}/v1/cluster/members/one:remove", timeout=60).status_code == 409
    until(lambda: "Installed a snapshot" in second.log.read_text())
    store(first, "t", "after")
    assert first.stop() == 0
    assert [payload.strip() for payload in payloads(second, "t")] == ["here it is damaged", "after"]
